// Package anomalytest fails a test during which an anomaly is logged, unless the test has declared
// that it injects a fault for that check.
package anomalytest
