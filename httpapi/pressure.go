package httpapi

import (
	"time"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// Pressure is how loaded the appliance is. At each level, the measures of the lower ones apply,
// too.
type Pressure uint8

const (
	PressureNormal   Pressure = iota
	PressureElevated          // everything is accepted, and answers tell clients of the pressure
	PressureHigh              // priority low and lists are refused, and batches are slowed down
	PressureCritical          // only priority critical is accepted
	PressureFull              // nothing is accepted, and no body is read
	PressureStorage           // the same, because the disk limit is reached
)

// headerPressure tells clients to slow down before they are refused.
const headerPressure = "Forebay-Pressure"

func (p Pressure) String() string { return pressurePolicies[p].name }

var pressurePolicies = [...]struct {
	name       string
	retryAfter time.Duration // how long clients are asked to wait when their requests are refused
	lineDelay  time.Duration // before each line of a batch is read: TCP then slows the client down
}{
	PressureNormal:   {name: "normal"},
	PressureElevated: {name: "elevated"},
	PressureHigh:     {"high", 2 * time.Second, 10 * time.Millisecond},
	PressureCritical: {"critical", 5 * time.Second, 50 * time.Millisecond},
	PressureFull:     {"critical", 5 * time.Second, 50 * time.Millisecond},
	PressureStorage:  {"critical", 5 * time.Second, 50 * time.Millisecond},
}

// setPressureHeader returns the current level, and puts it into the answer's header.
func (a *admission) setPressureHeader(req *apiRequest) Pressure {
	level := a.cfg.Pressure()
	if level > PressureNormal {
		req.setHeader(headerPressure, level.String())
	}
	return level
}

// shedByPriority refuses a message whose priority is too low for the level of pressure. It returns nil if the
// message is admitted.
func shedByPriority(level Pressure, priority message.Priority) *problem.Problem {
	detail := "The appliance is under high pressure and accepts no messages of priority low."
	switch {
	case level < PressureHigh:
		return nil
	case level == PressureHigh && priority != message.Low:
		return nil
	case level == PressureCritical && priority == message.Critical:
		return nil
	case level == PressureStorage:
		return toProblem(message.ErrWALFull)
	case level == PressureFull:
		detail = "The appliance is at its memory limit and accepts nothing."
	case level == PressureCritical:
		detail = "The appliance is under critical pressure " +
			"and accepts only messages of priority critical."
	}
	return problem.New(problem.Overloaded, detail).WithRetryAfter(pressurePolicies[level].retryAfter)
}

// shedNonEssential refuses what the appliance can do without (lists, counts, new feeds) while
// pressure is high.
func (a *admission) shedNonEssential(req *apiRequest) *problem.Problem {
	if level := a.setPressureHeader(req); level >= PressureHigh {
		const detail = "The appliance is under pressure: lists and feeds must wait. " +
			"Single messages can be looked up."
		return problem.New(problem.Overloaded, detail).WithRetryAfter(pressurePolicies[level].retryAfter)
	}
	return nil
}
