// Package anomaly has safety nets say what they catch.
//
// A net is a regular look that is not needed while everything works: it finds what a fault
// elsewhere has left lying. If it repaired that in silence, nobody would learn of the fault, and
// things would only be slow now and then. So each catch is counted in one metric, and logged with
// its cause. The worlds in which tests run watch the log, and fail on a catch that they don't
// expect.
//
// A catch means a fault. So a net has caught nothing if there is a known reason for what it finds,
// such as a crash or a lost connection, or if it was merely quicker than the ordinary way.
//
// To add a net, name it here, and describe it in monitoring.md and troubleshooting.md.
package anomaly
