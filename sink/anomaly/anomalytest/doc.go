// Package anomalytest fails any test during which an anomaly is logged. A test that injects a fault
// on purpose can declare which anomaly check it expects to fire, and that check's anomalies are
// then allowed.
package anomalytest
