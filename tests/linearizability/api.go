package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
)

const pipeline = `
steps:
  ask: {type: approval}
  work: {needs: [ask], command: echo done, resources: {cpus: 0.1}}
`

type message = map[string]any

// An api calls the JSON API of one coordinator. It never repeats a request.
type api struct {
	client     *http.Client
	url, token string
}

type apiError struct {
	Reason, Message string
	Details         []string
}

func (e *apiError) Error() string { return fmt.Sprintf("%s: %s %v", e.Reason, e.Message, e.Details) }

// errMalformed marks a response that no fault explains.
var errMalformed = errors.New("malformed response")

// isNotSent reports whether a request certainly had no effect.
func isNotSent(err error) bool {
	var network *net.OpError
	return errors.As(err, &network) && network.Op == "dial"
}

// isTransient reports whether a fault can cause the error.
func isTransient(err error) bool {
	var refused *apiError
	if errors.As(err, &refused) {
		return refused.Reason == "UNREACHABLE" || refused.Reason == "INTERRUPTED" || refused.Reason == "BUSY"
	}
	return !errors.Is(err, errMalformed)
}

// call returns the messages of a response; there is at least one.
func call[T any](ctx context.Context, a api, method string, body message) ([]T, error) {
	text, err := json.Marshal(body)
	if err != nil {
		return nil, err
	}
	request, err := http.NewRequestWithContext(ctx, "POST", a.url+"/dagmar.v1."+method, bytes.NewReader(text))
	if err != nil {
		return nil, err
	}
	request.Header.Set("content-type", "application/json")
	request.Header.Set("authorization", "Bearer "+a.token)
	response, err := a.client.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if text, err = io.ReadAll(response.Body); err != nil {
		return nil, err
	}
	malformed := fmt.Errorf("%w: %s: %q", errMalformed, response.Status, text)
	if response.StatusCode != http.StatusOK {
		var refused apiError
		if json.Unmarshal(text, &refused) != nil {
			return nil, malformed
		}
		return nil, &refused
	}
	var messages []T
	for line := range bytes.Lines(text) {
		var end struct{ Error *apiError }
		var next T
		if json.Unmarshal(line, &end) != nil || json.Unmarshal(line, &next) != nil {
			return nil, malformed
		}
		if end.Error != nil {
			return nil, end.Error
		}
		messages = append(messages, next)
	}
	if len(messages) == 0 {
		return nil, malformed
	}
	return messages, nil
}

// perform sends one request. With an error, its outcome is unknown.
func (a api) perform(ctx context.Context, in input) (output, error) {
	out, err := a.send(ctx, in)
	var refused *apiError
	if errors.As(err, &refused) {
		switch outcome := outcome(refused.Reason); outcome {
		case notFound, nameTaken, hasEnded:
			return output{Outcome: outcome}, nil
		}
	}
	if err != nil {
		return output{Outcome: unknown}, err
	}
	return out, nil
}

func (a api) send(ctx context.Context, in input) (output, error) {
	id, requestID := strconv.Itoa(in.ID), binary.BigEndian.AppendUint64(make([]byte, 8), uint64(in.ID))
	service, body := "RunService/", message{}
	switch in.Kind {
	case getProgress:
		return a.getProgress(ctx, in.Key)
	case getRun:
		return a.getRun(ctx, in.Key)
	case listRuns:
		return a.listRuns(ctx, in.Key)
	case listPools:
		return a.listPools(ctx, in.Key)
	case resolveRun:
		body = message{"reference": in.Key}
	case submitRun:
		body = message{"requestId": requestID, "runId": in.Key, "tag": id, "pipeline": pipeline}
	case cancelRun:
		body = message{"requestId": requestID, "runId": in.Key}
	case approveStep:
		body = message{"runId": in.Key, "reject": in.Reject, "comment": id}
	case setPool:
		service, body = "PoolService/", message{"name": in.Key, "size": in.ID}
	case removePool:
		service, body = "PoolService/", message{"name": in.Key}
	}
	response, err := call[struct{ RunID string }](ctx, a, service+string(in.Kind), body)
	if err == nil && (in.Kind == submitRun || in.Kind == resolveRun) && response[0].RunID != in.Key {
		err = fmt.Errorf("%w: got the run %q", errMalformed, response[0].RunID)
	}
	return output{Outcome: ok}, err
}

type summary struct {
	RunID string
	Tag   int `json:",string"`
	State runState
}

func (s summary) output() output { return output{Outcome: ok, Writer: s.Tag, State: s.State} }

func (a api) getProgress(ctx context.Context, run string) (output, error) {
	response, err := call[struct{ Summary summary }](ctx, a, "RunService/GetProgress", message{"runId": run})
	if err != nil {
		return output{}, err
	}
	return response[0].Summary.output(), nil
}

func (a api) getRun(ctx context.Context, run string) (output, error) {
	type node struct {
		Approval struct {
			Comment int `json:",string"`
		}
	}
	type part struct {
		Record  struct{ Summary summary }
		Entries struct{ Entries []struct{ Node node } }
	}
	parts, err := call[part](ctx, a, "RunService/GetRun", message{"runId": run})
	if err != nil {
		return output{}, err
	}
	out := parts[0].Record.Summary.output()
	for _, part := range parts {
		for _, entry := range part.Entries.Entries {
			out.Decision = max(out.Decision, entry.Node.Approval.Comment)
		}
	}
	return out, nil
}

// listRuns searches for a name, which is part of no other name.
func (a api) listRuns(ctx context.Context, run string) (output, error) {
	type page struct {
		Runs          []summary
		NextPageToken string
	}
	for token := ""; ; {
		response, err := call[page](ctx, a, "RunService/ListRuns", message{"search": run, "pageToken": token})
		if err != nil {
			return output{}, err
		}
		runs := response[0].Runs
		if len(runs) == 1 && runs[0].RunID == run {
			return runs[0].output(), nil
		}
		if len(runs) != 0 {
			return output{}, fmt.Errorf("%w: found %v", errMalformed, runs)
		}
		if token = response[0].NextPageToken; token == "" {
			return output{Outcome: notFound}, nil
		}
	}
}

func (a api) listPools(ctx context.Context, name string) (output, error) {
	type pool struct {
		Name string
		Size int
	}
	response, err := call[struct{ Pools []pool }](ctx, a, "PoolService/ListPools", message{})
	if err != nil {
		return output{}, err
	}
	for _, pool := range response[0].Pools {
		if pool.Name == name {
			return output{Outcome: ok, Writer: pool.Size}, nil
		}
	}
	return output{Outcome: notFound}, nil
}
