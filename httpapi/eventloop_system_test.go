//go:build system

package httpapi

import "testing"

// These tests need real time to pass. Without the system tag, they run for net/http only, on virtual time.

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
