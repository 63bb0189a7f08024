package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

const (
	// The limit for checking one object, which usually takes microseconds.
	checkTimeout = time.Minute
	// Further violations are only counted.
	reportedMax = 5
)

var started = time.Now()

// now reads the one monotonic clock of all clients and faults.
func now() time.Duration { return time.Since(started) }

type operation struct {
	Client       int
	Coordinator  string
	Call, Return time.Duration
	Input        input
	Output       output
	// Why the outcome is unknown.
	Error string `json:",omitempty"`
}

// A history has the operations of each object.
type history map[string][]operation

func check(operations []operation) (porcupine.CheckResult, porcupine.LinearizationInfo) {
	var converted []porcupine.Operation
	for _, op := range operations {
		end := int64(op.Return)
		if op.Output.Outcome == unknown {
			// A read changes nothing, so one without a result says nothing.
			if slices.Contains(reads, op.Input.Kind) {
				continue
			}
			end = math.MaxInt64
		}
		converted = append(converted, porcupine.Operation{
			ClientId: op.Client, Input: op.Input, Call: int64(op.Call), Output: op.Output, Return: end,
		})
	}
	return porcupine.CheckOperationsVerbose(model, converted, checkTimeout)
}

// verify prints the objects that are not linearizable, and saves their diagrams in directory.
func (h history) verify(directory string) error {
	var violations []string
	for _, key := range slices.Sorted(maps.Keys(h)) {
		result, info := check(h[key])
		if result == porcupine.Ok {
			continue
		}
		if violations = append(violations, key); len(violations) > reportedMax {
			continue
		}
		fmt.Printf("\n%s: %s\n", key, result)
		byCall := func(a, b operation) int { return cmp.Compare(a.Call, b.Call) }
		for _, op := range slices.SortedFunc(slices.Values(h[key]), byCall) {
			fmt.Printf("%8.3f %8.3f  %s  %s  %s\n", op.Call.Seconds(), op.Return.Seconds(),
				op.Coordinator, describe(op.Input, op.Output), op.Error)
		}
		if err := porcupine.VisualizePath(model, info, filepath.Join(directory, key+".html")); err != nil {
			return err
		}
	}
	if len(violations) > 0 {
		return fmt.Errorf("%d objects are not shown to be linearizable: %v", len(violations), violations)
	}
	return nil
}

// verifyPlantedReads proves that this history could have failed: for each kind of read, it adds one
// that repeats an outdated response, which the checker must refuse.
func (h history) verifyPlantedReads() error {
	for _, kind := range reads {
		planted := h.withStaleRead(kind)
		if planted == nil {
			return fmt.Errorf("%s never saw a change; use a longer duration", kind)
		}
		if result, _ := check(planted); result != porcupine.Illegal {
			return fmt.Errorf("the checker accepted a stale %s of %s", kind, planted[0].Input.Key)
		}
	}
	return nil
}

// withStaleRead finds a read that an acknowledged write or another read has outdated, and repeats it
// right after that. Nil if there is none.
func (h history) withStaleRead(kind kind) []operation {
	for _, operations := range h {
		for _, read := range operations {
			for _, later := range operations {
				if read.Input.Kind == kind && isOutdatedBy(read, later) {
					read.Call, read.Return = later.Return+1, later.Return+2
					return append(slices.Clone(operations), read)
				}
			}
		}
	}
	return nil
}

func isOutdatedBy(read, later operation) bool {
	if read.Output.Outcome == unknown || later.Output.Outcome != ok || later.Call <= read.Return {
		return false
	}
	switch later.Input.Kind {
	case setPool, removePool, listPools:
		// A size is written once, whereas a pool can be missing again.
		return read.Output.Outcome == ok && later.Output.Writer != read.Output.Writer
	case approveStep, cancelRun:
		return read.Output.Outcome == notFound || read.Output.State == awaiting
	}
	return read.Output.Outcome == notFound
}

// summarize prints the outcomes of each kind of operation, and fails if they prove too little.
func (h history) summarize() error {
	counts, endedReads := map[kind]map[outcome]int{}, 0
	for _, operations := range h {
		for _, op := range operations {
			if counts[op.Input.Kind] == nil {
				counts[op.Input.Kind] = map[outcome]int{}
			}
			counts[op.Input.Kind][op.Output.Outcome]++
			if op.Output.State.isFinal() {
				endedReads++
			}
		}
	}
	var errs []error
	for _, kind := range slices.Concat(writes, reads) {
		fmt.Printf("%-12s %v\n", kind, counts[kind])
		if counts[kind][ok] == 0 {
			errs = append(errs, fmt.Errorf("no %s succeeded", kind))
		}
	}
	fmt.Printf("%d objects, %d reads of ended runs\n", len(h), endedReads)
	if endedReads == 0 {
		errs = append(errs, errors.New("no run ended"))
	}
	return errors.Join(errs...)
}

func (h history) save(path string) error {
	text, err := json.Marshal(h)
	if err != nil {
		return err
	}
	return os.WriteFile(path, text, 0o600)
}
