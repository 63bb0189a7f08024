// Records what concurrent clients of three real coordinators see under faults, and checks with
// Porcupine that it is linearizable. It shares no code with Dagmar, and uses only the public API.
//
// Start it with the script `run`, which provides its namespaces.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"
)

func main() {
	dagmar := flag.String("dagmar", "", "the binary to test")
	duration := flag.Duration("duration", time.Minute, "how long to inject faults")
	names := flag.String("faults", strings.Join(slices.Sorted(maps.Keys(faults)), ","), "the faults to inject")
	keep := flag.String("keep", "", "a new directory for the history and the logs (default: a temporary one, kept on failure)")
	flag.Parse()
	selected := strings.FieldsFunc(*names, func(r rune) bool { return r == ',' })
	for _, name := range selected {
		if faults[name] == nil {
			exit(fmt.Errorf("unknown fault %q; see -help", name))
		}
	}
	directory, err := createDirectory(*keep)
	if err != nil {
		exit(err)
	}
	if err := test(*dagmar, directory, *duration, selected); err != nil {
		exit(fmt.Errorf("%w\nthe history, its diagrams and the logs are in %s", err, directory))
	}
	fmt.Println("the history is linearizable, and each planted stale read was refused")
	if *keep == "" {
		if err := os.RemoveAll(directory); err != nil {
			exit(err)
		}
	}
}

func createDirectory(path string) (string, error) {
	if path == "" {
		return os.MkdirTemp("", "dagmar-linearizability-")
	}
	if err := os.Mkdir(path, 0o700); err != nil {
		return "", err
	}
	return filepath.Abs(path)
}

func test(dagmar, directory string, duration time.Duration, faults []string) error {
	logf("is %s in the logs", time.Now().UTC().Format(time.RFC3339Nano))
	cluster, err := startCluster(dagmar, directory)
	if err != nil {
		return err
	}
	w := &workload{history: history{}}
	// A cluster that fails may have given wrong responses before, so the check runs in any case.
	recorded := record(cluster, w, duration, faults)
	cluster.stop()
	errs := []error{
		recorded,
		w.history.save(filepath.Join(directory, "history.json")),
		w.history.summarize(),
		w.history.verify(directory),
		w.history.verifyPlantedReads(),
	}
	if count := len(w.unexpected); count > 0 {
		first := errors.Join(w.unexpected[:min(count, reportedMax)]...)
		errs = append(errs, fmt.Errorf("%d errors that no fault explains, such as:\n%w", count, first))
	}
	return errors.Join(errs...)
}

func record(cluster *cluster, w *workload, duration time.Duration, faults []string) error {
	ctx, cancel := context.WithTimeout(context.Background(), duration)
	var clients sync.WaitGroup
	clients.Go(func() { w.run(ctx, cluster) })
	err := injectFaults(ctx, cluster, faults)
	cancel()
	clients.Wait()
	if err != nil {
		return err
	}
	logf("reading every object from each coordinator")
	return errors.Join(w.readEverything(cluster), cluster.checkProcesses())
}

func logf(format string, arguments ...any) {
	fmt.Printf("%8.3f  %s\n", now().Seconds(), fmt.Sprintf(format, arguments...))
}

func exit(err error) {
	fmt.Fprintf(os.Stderr, "\nerror: %v\n", err)
	os.Exit(1)
}
