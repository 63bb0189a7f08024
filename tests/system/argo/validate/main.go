// Checks workflows with the rules of Argo itself: `argo-validate FILE…`.
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/argoproj/argo-workflows/v4/pkg/apis/workflow/v1alpha1"
	"github.com/argoproj/argo-workflows/v4/util/logging"
	"github.com/argoproj/argo-workflows/v4/workflow/validate"
	"sigs.k8s.io/yaml"
)

func check(ctx context.Context, path string) error {
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	var kind struct{ Kind string }
	if err := yaml.Unmarshal(text, &kind); err != nil {
		return err
	}
	if kind.Kind == "CronWorkflow" {
		cron := &v1alpha1.CronWorkflow{}
		if err := yaml.UnmarshalStrict(text, cron); err != nil {
			return err
		}
		return validate.ValidateCronWorkflow(ctx, nil, nil, cron, nil)
	}
	workflow := &v1alpha1.Workflow{}
	if err := yaml.UnmarshalStrict(text, workflow); err != nil {
		return err
	}
	return validate.ValidateWorkflow(ctx, nil, nil, workflow, nil, validate.ValidateOpts{Lint: true})
}

func main() {
	ctx := logging.WithLogger(context.Background(), logging.NewSlogLogger(logging.Error, logging.Text))
	failed := false
	for _, path := range os.Args[1:] {
		if err := check(ctx, path); err != nil {
			fmt.Printf("%s: %v\n", path, err)
			failed = true
		}
	}
	if failed {
		os.Exit(1)
	}
}
