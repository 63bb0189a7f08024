package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// Each coordinator has its own clients, so that one that hangs does not stop the load on the
	// others, and keeps getting requests after they have elected another leader.
	clientsPerCoordinator = 6
	thinkTimeMax          = 100 * time.Millisecond
	// Clients move on to new objects, because the cost of the check is exponential in the number of
	// unknown outcomes of one object.
	operationsPerRun  = 14
	operationsPerPool = 24
)

// Short ones abandon requests during a fault, and long ones see the responses after it.
var timeouts = []time.Duration{time.Second, 2 * time.Second, 10 * time.Second}

// The operations, as often as they are to be chosen.
var (
	runMix = slices.Concat(
		slices.Repeat([]kind{submitRun}, 4), slices.Repeat([]kind{approveStep}, 3),
		[]kind{cancelRun, cancelRun, getProgress, getRun, listRuns}, runReads)
	poolMix = []kind{setPool, setPool, removePool, removePool, listPools, listPools}
)

// A workload chooses operations, and records them.
type workload struct {
	mutex               sync.Mutex
	lastID              int
	runSteps, poolSteps int
	submissions         []input
	history             history
	unexpected          []error
}

func (w *workload) next() input {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.lastID++
	in := input{ID: w.lastID, Kind: choose(runMix)}
	number := w.runSteps / operationsPerRun
	switch share := rand.IntN(100); {
	case share < 20:
		w.poolSteps++
		in.Kind, in.Key = choose(poolMix), fmt.Sprintf("pool-%06d", w.poolSteps/operationsPerPool)
		return in
	case share < 23 && len(w.submissions) > 0:
		return choose(w.submissions)
	case share < 35:
		// Most of these are archived.
		number = rand.IntN(number + 1)
	case share < 55:
		// These are ending, or being archived.
		number = max(0, number-rand.IntN(8))
	default:
		w.runSteps++
	}
	in.Key, in.Reject = fmt.Sprintf("run-%06d", number), in.Kind == approveStep && rand.IntN(4) == 0
	if in.Kind == submitRun {
		w.submissions = append(w.submissions, in)
	}
	return in
}

func choose[T any](items []T) T { return items[rand.IntN(len(items))] }

// perform sends and records one request.
func (w *workload) perform(client int, c *coordinator, in input, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	op := operation{Client: client, Coordinator: c.name, Input: in, Call: now()}
	out, err := c.api.perform(ctx, in)
	op.Output, op.Return = out, now()
	if isNotSent(err) {
		return err
	}
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if err != nil {
		op.Error = err.Error()
		if !isTransient(err) {
			w.unexpected = append(w.unexpected,
				fmt.Errorf("%.3f %s %s %s: %w", op.Return.Seconds(), c.name, in.Kind, in.Key, err))
		}
	}
	w.history[in.Key] = append(w.history[in.Key], op)
	return err
}

// run sends requests until the context ends.
func (w *workload) run(ctx context.Context, cluster *cluster) {
	var clients sync.WaitGroup
	for client := range clientsPerCoordinator * len(cluster.coordinators) {
		c := cluster.coordinators[client/clientsPerCoordinator]
		clients.Go(func() {
			for ctx.Err() == nil {
				if w.perform(client, c, w.next(), choose(timeouts)) != nil {
					// Immediate failures would use up objects without testing anything.
					time.Sleep(5 * thinkTimeMax)
				}
				time.Sleep(rand.N(thinkTimeMax))
			}
		})
	}
	clients.Wait()
}

// readEverything makes each coordinator the leader in turn, and reads every object from it. That
// finds a write that was lost after its last read, or an archive that one coordinator lacks.
func (w *workload) readEverything(cluster *cluster) error {
	keys := slices.Sorted(maps.Keys(w.history))
	for _, c := range cluster.coordinators {
		if err := eventually(c.name+" leads", func() error { return cluster.transferTo(c) }); err != nil {
			return err
		}
		errs := make([]error, clientsPerCoordinator)
		var clients sync.WaitGroup
		for client := range clientsPerCoordinator {
			clients.Go(func() {
				for i := client; i < len(keys) && errs[client] == nil; i += clientsPerCoordinator {
					errs[client] = w.readObject(client, c, keys[i])
				}
			})
		}
		clients.Wait()
		if err := errors.Join(errs...); err != nil {
			return err
		}
	}
	return nil
}

func (w *workload) readObject(client int, c *coordinator, key string) error {
	kinds := []kind{getRun, listRuns}
	if strings.HasPrefix(key, "pool-") {
		kinds = []kind{listPools}
	}
	for _, kind := range kinds {
		read := func() error { return w.perform(client, c, input{Kind: kind, Key: key}, slices.Max(timeouts)) }
		if err := eventually(c.name+" returns "+key, read); err != nil {
			return err
		}
	}
	return nil
}
