// Package anomalytest fails a test in which a safety net has caught something, unless the test has
// planted a fault for that net and says so.
package anomalytest
