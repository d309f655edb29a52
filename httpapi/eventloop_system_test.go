//go:build system

package httpapi

import "testing"

// These tests wait for timeouts on the event loop, which cannot use a virtual clock, so they are
// slow and need the system tag. The same tests run against net/http on a virtual clock without the
// tag.

func TestTrickledRequestTimesOutOnEventLoop(t *testing.T) {
	onEventLoop(t, testTrickledRequestTimesOut)
}

func TestEmptyLinesDoNotExtendReadTimeoutOnEventLoop(t *testing.T) {
	onEventLoop(t, testEmptyLinesDoNotExtendReadTimeout)
}

func TestRejectionReachesClientThatSendsWholeBodyOnEventLoop(t *testing.T) {
	onEventLoop(t, testRejectionReachesClientThatSendsWholeBody)
}

func TestNewTimeoutsApplyToOpenConnectionOnEventLoop(t *testing.T) {
	onEventLoop(t, testNewTimeoutsApplyToOpenConnection)
}

func TestShutdownRespondsToPartialRequestOnEventLoop(t *testing.T) {
	onEventLoop(t, testShutdownRespondsToPartialRequest)
}

func TestSlowRequestsTimeOutOnEventLoop(t *testing.T) { testSlowRequestsTimeOut(t, onEventLoop) }
