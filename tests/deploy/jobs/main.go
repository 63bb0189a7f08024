// Command jobs checks the documents of `dagmar worker scale` against the types of Nomad and Kubernetes:
// unknown keys and values of a wrong type. Neither of the two is needed.
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"

	"github.com/hashicorp/nomad/api"
	batch "k8s.io/api/batch/v1"
)

func main() {
	if len(os.Args) == 1 {
		fail("name a file")
	}
	for _, path := range os.Args[1:] {
		text, err := os.ReadFile(path)
		if err != nil {
			fail(err)
		}
		kind, err := check(text)
		if err != nil {
			fail(path, ": ", err)
		}
		fmt.Printf("%s: a job of %s\n", path, kind)
	}
}

func check(text []byte) (string, error) {
	var head struct{ Kind string }
	if err := json.Unmarshal(text, &head); err != nil {
		return "", err
	}
	if head.Kind != "" {
		var job batch.Job
		return "Kubernetes", strict(text, &job)
	}
	var file struct{ Job *api.Job }
	if err := strict(text, &file); err != nil {
		return "", err
	}
	// Nomad's client fills in what is missing, and dereferences what has to be there.
	file.Job.Canonicalize()
	return "Nomad", nil
}

func strict(text []byte, into any) error {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.DisallowUnknownFields()
	return decoder.Decode(into)
}

func fail(why ...any) {
	fmt.Fprintln(os.Stderr, why...)
	os.Exit(1)
}
