package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"syscall"
	"time"
)

// A fault does something to a victim, and returns how to undo it. `others` are in random order.
type fault func(c *cluster, victim *coordinator, others []*coordinator) (heal func() error, err error)

var faults = map[string]fault{
	"kill": func(c *cluster, victim *coordinator, _ []*coordinator) (func() error, error) {
		victim.kill()
		return c.startCoordinators, nil
	},
	"kill-all": func(c *cluster, _ *coordinator, _ []*coordinator) (func() error, error) {
		for _, member := range c.coordinators {
			member.kill()
		}
		return c.startCoordinators, nil
	},
	"pause": func(_ *cluster, victim *coordinator, _ []*coordinator) (func() error, error) {
		resume := func() error { return victim.process.Signal(syscall.SIGCONT) }
		return resume, victim.process.Signal(syscall.SIGSTOP)
	},
	"isolate": func(c *cluster, victim *coordinator, others []*coordinator) (func() error, error) {
		return c.drop(link{victim, others[0]}, link{others[0], victim}, link{victim, others[1]}, link{others[1], victim})
	},
	// The third coordinator still reaches both.
	"cut-link": func(c *cluster, victim *coordinator, others []*coordinator) (func() error, error) {
		return c.drop(link{victim, others[0]}, link{others[0], victim})
	},
	// What the victim sends arrives, so its last proposals commit without its knowledge.
	"deafen": func(c *cluster, victim *coordinator, others []*coordinator) (func() error, error) {
		return c.drop(link{others[0], victim}, link{others[1], victim})
	},
	"transfer": func(c *cluster, _ *coordinator, others []*coordinator) (func() error, error) {
		if err := c.transferTo(others[0]); err != nil {
			// The target may still be catching up after the previous fault.
			logf("no transfer: %v", err)
		}
		return func() error { return nil }, nil
	},
}

type link struct{ from, to *coordinator }

// drop makes the router silently discard the packets on these links.
func (c *cluster) drop(links ...link) (func() error, error) {
	change := func(action string) error {
		var errs []error
		for _, link := range links {
			_, err := c.execute("ip", "rule", action, "from", link.from.ip, "to", link.to.ip, "blackhole")
			errs = append(errs, err)
		}
		return errors.Join(errs...)
	}
	return func() error { return change("delete") }, change("add")
}

// injectFaults applies the faults one at a time, round after round, until the context ends. It
// leaves the cluster healed.
func injectFaults(ctx context.Context, c *cluster, names []string) error {
	for i := 0; ; i++ {
		if err := c.checkProcesses(); err != nil {
			return err
		}
		time.Sleep(between(time.Second, 3*time.Second))
		leader, err := c.leader()
		if err != nil || ctx.Err() != nil {
			return errors.Join(err, c.checkProcesses())
		}
		if len(names) == 0 {
			continue
		}
		if i%len(names) == 0 {
			shuffle(names)
		}
		victim, role := leader, "leader"
		if other := choose(c.coordinators); other != leader && rand.IntN(3) == 0 {
			victim, role = other, "follower"
		}
		others := slices.DeleteFunc(slices.Clone(c.coordinators), func(m *coordinator) bool { return m == victim })
		shuffle(others)
		name := names[i%len(names)]
		logf("%s %s (%s)", name, victim.name, role)
		heal, err := faults[name](c, victim, others)
		if err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		// From about the election timeout to several times that.
		time.Sleep(between(500*time.Millisecond, 4*time.Second))
		logf("heal")
		if err := heal(); err != nil {
			return fmt.Errorf("after %s: %w", name, err)
		}
	}
}

func between(low, high time.Duration) time.Duration { return low + rand.N(high-low) }

func shuffle[T any](items []T) {
	rand.Shuffle(len(items), func(i, j int) { items[i], items[j] = items[j], items[i] })
}
