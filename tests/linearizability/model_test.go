package main

import (
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
)

func write(kind kind, id int, outcome outcome) operation {
	return operation{Input: input{Kind: kind, ID: id}, Output: output{Outcome: outcome}}
}

func read(kind kind, writer int, state runState) operation {
	return operation{Input: input{Kind: kind}, Output: output{Outcome: ok, Writer: writer, State: state}}
}

func TestSequentialHistories(t *testing.T) {
	submitted, approved := write(submitRun, 1, ok), write(approveStep, 2, ok)
	lost, missing := write(submitRun, 1, unknown), write(listRuns, 0, notFound)
	waits, done := read(listRuns, 1, awaiting), read(listRuns, 1, succeeded)
	runs, sized := read(listRuns, 1, running), write(setPool, 1, ok)
	for result, cases := range map[porcupine.CheckResult]map[string][]operation{
		porcupine.Ok: {
			"a whole run":                {missing, submitted, waits, approved, runs, done, write(cancelRun, 3, hasEnded)},
			"a repeated submission":      {submitted, approved, done, submitted, write(submitRun, 3, nameTaken)},
			"unknown, never applied":     {lost, missing, write(submitRun, 2, ok)},
			"unknown, applied late":      {lost, missing, waits},
			"unknown, after a later one": {write(setPool, 2, unknown), sized, read(listPools, 2, "")},
			"unknown cancel of a run":    {submitted, approved, write(cancelRun, 3, unknown), done},
			"a read without a result":    {submitted, write(getRun, 0, unknown)},
		},
		porcupine.Illegal: {
			"a lost submission":      {submitted, missing},
			"a stale read":           {submitted, approved, waits},
			"a lost archive":         {submitted, approved, done, missing},
			"a reused name":          {submitted, approved, done, write(submitRun, 3, ok)},
			"a forgotten request":    {submitted, write(submitRun, 1, nameTaken)},
			"a revived run":          {submitted, approved, done, runs},
			"an end without a cause": {submitted, write(cancelRun, 2, hasEnded)},
			"a lost decision":        {submitted, approved, read(getRun, 1, succeeded)},
			"two approvals":          {submitted, approved, write(approveStep, 3, ok)},
			"a lost cancellation":    {submitted, approved, write(cancelRun, 3, ok), done},
			"unknown, then undone":   {lost, waits, missing},
			"unknown, applied twice": {write(setPool, 2, unknown), read(listPools, 2, ""), sized, read(listPools, 2, "")},
			"two removals":           {sized, write(removePool, 2, ok), write(removePool, 3, ok)},
		},
	} {
		for name, operations := range cases {
			for i := range operations {
				operations[i].Call, operations[i].Return = time.Duration(2*i), time.Duration(2*i+1)
			}
			if actual, _ := check(operations); actual != result {
				t.Errorf("%s: %s, expected %s", name, actual, result)
			}
		}
	}
}
