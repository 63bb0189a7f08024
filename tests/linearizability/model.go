package main

import (
	"fmt"
	"strings"

	"github.com/anishathalye/porcupine"
)

// A kind of operation, named after its method.
type kind string

const (
	submitRun   kind = "SubmitRun"
	cancelRun   kind = "CancelRun"
	approveStep kind = "ApproveStep"
	getProgress kind = "GetProgress"
	getRun      kind = "GetRun"
	listRuns    kind = "ListRuns"
	resolveRun  kind = "ResolveRun"
	setPool     kind = "SetPool"
	removePool  kind = "RemovePool"
	listPools   kind = "ListPools"
)

var (
	writes   = []kind{submitRun, cancelRun, approveStep, setPool, removePool}
	runReads = []kind{getProgress, getRun, listRuns, resolveRun}
	reads    = append([]kind{listPools}, runReads...)
)

// An input is a request about one run or one pool.
type input struct {
	Kind kind
	Key  string
	// Unique, unless a submission is repeated. It is also the tag of a run, the comment of a
	// decision and the size of a pool, so that a read names the write that it has seen.
	ID     int
	Reject bool `json:",omitempty"`
}

type outcome string

const (
	ok        outcome = "ok"
	notFound  outcome = "NOT_FOUND"
	nameTaken outcome = "ALREADY_EXISTS"
	hasEnded  outcome = "RUN_ENDED"
	// The request may take effect at any later time, or never.
	unknown outcome = "unknown"
)

// A state of a run, as the API names it.
type runState string

const (
	awaiting  runState = "RUN_STATE_AWAITING_APPROVAL"
	running   runState = "RUN_STATE_RUNNING"
	succeeded runState = "RUN_STATE_SUCCEEDED"
	failed    runState = "RUN_STATE_FAILED"
	cancelled runState = "RUN_STATE_CANCELLED"
)

func (s runState) isFinal() bool { return s == succeeded || s == failed || s == cancelled }

type output struct {
	Outcome outcome
	// The submission that created the run, or the request that set the pool.
	Writer int      `json:",omitempty"`
	State  runState `json:",omitempty"`
	// The approval or rejection that the run has recorded. Only GetRun returns it.
	Decision int `json:",omitempty"`
}

// An object is a run or a pool. The zero value does not exist.
//
// A run has an approval and then a task. It ends some time after its decision or cancellation,
// without a request. The model therefore ends it only when a response says so.
type object struct {
	writer      int
	decision    int
	isRejected  bool
	isCancelled bool
	hasEnded    bool
	// Empty until a read has seen it.
	result runState
}

func (o object) isAwaiting() bool { return o.writer != 0 && o.decision == 0 && !o.isCancelled }

func (o object) canEndAs(result runState) bool {
	if o.result != "" {
		return result == o.result
	}
	switch result {
	case succeeded:
		return o.decision != 0 && !o.isRejected && !o.isCancelled
	case failed:
		return o.isRejected
	case cancelled:
		return o.isCancelled
	}
	return false
}

// step returns whether the object can give this response, and the object afterwards.
func step(o object, in input, out output) (bool, object) {
	// An unknown outcome fits whatever the model does. Its operation never returns, so the checker
	// can also place it after all others, where it has no visible effect.
	is := func(expected outcome) bool { return out.Outcome == expected || out.Outcome == unknown }
	switch {
	case in.Kind == setPool, in.Kind == submitRun && (o.writer == 0 || o.writer == in.ID):
		o.writer = in.ID
		return is(ok), o
	case in.Kind == submitRun:
		return is(nameTaken), o
	case o.writer == 0, in.Kind == approveStep && !o.isAwaiting():
		return is(notFound), o
	}
	switch in.Kind {
	case removePool:
		return is(ok), object{}
	case approveStep:
		o.decision, o.isRejected = in.ID, in.Reject
		return is(ok), o
	case cancelRun:
		if o.hasEnded || out.Outcome == hasEnded {
			o.hasEnded = true
			return is(hasEnded) && !o.isAwaiting(), o
		}
		o.isCancelled = true
		return is(ok), o
	case resolveRun:
		return is(ok), o
	case listPools:
		return is(ok) && out.Writer == o.writer, o
	}
	if !is(ok) || out.Writer != o.writer || in.Kind == getRun && out.Decision != o.decision {
		return false, o
	}
	switch out.State {
	case awaiting:
		return o.isAwaiting(), o
	case running:
		return !o.isAwaiting() && !o.hasEnded, o
	}
	isPossible := o.canEndAs(out.State)
	o.hasEnded, o.result = true, out.State
	return isPossible, o
}

// model specifies one object. Linearizability is local, so objects are checked one by one.
var model = porcupine.Model{
	Init: func() any { return object{} },
	Step: func(state, in, out any) (bool, any) {
		return step(state.(object), in.(input), out.(output))
	},
	DescribeOperation: func(in, out any) string { return describe(in.(input), out.(output)) },
	DescribeState:     func(state any) string { return fmt.Sprintf("%+v", state) },
}

func describe(in input, out output) string {
	text := fmt.Sprintf("%s #%d", in.Kind, in.ID)
	if in.Reject {
		text += " (reject)"
	}
	text += " → " + string(out.Outcome)
	if out.Writer != 0 {
		text += fmt.Sprintf(" #%d", out.Writer)
	}
	if out.State != "" {
		text += " " + strings.TrimPrefix(string(out.State), "RUN_STATE_")
	}
	if out.Decision != 0 {
		text += fmt.Sprintf(", decided by #%d", out.Decision)
	}
	return text
}
