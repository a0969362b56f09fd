// The handlers of GeneratedApp.java, for the Go server that OpenAPI Generator makes. This file replaces its main.go.
package main

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"os"

	api "github.com/GIT_USER_ID/GIT_REPO_ID/go"
)

type worker struct{}

func pointer[T any](value T) *T {
	return &value
}

func ok(body any) (api.ImplResponse, error) {
	return api.Response(http.StatusOK, body), nil
}

func (worker) Health(context.Context) (api.ImplResponse, error) {
	operations := []string{"swap", "arm", "introduce", "start"}
	jobs := map[string]int32{"echo": 1}

	return ok(api.Health{Operations: &operations, Jobs: &jobs, Batch: pointer[int32](100), Nulls: "ignore"})
}

func (worker) Call(_ context.Context, operation string, turn api.CallTurn) (api.ImplResponse, error) {
	switch operation {
	case "swap":
		return ok(api.TurnResult{State: turn.Body, Reply: turn.State})
	case "arm":
		return ok(api.TurnResult{Timer: pointer(900.0), Timers: &map[string]*float64{"named": pointer(0.0)}})
	case "introduce":
		send := api.Send{Key: (*turn.Body).(string), Operation: "swap", Body: pointer[any](turn.Key)}
		return ok(api.TurnResult{Send: &[]api.Send{send}})
	case "start":
		return ok(api.TurnResult{Jobs: &map[string]api.NewJob{"first": {Operation: "echo", Body: turn.Body}}})
	default:
		return api.Response(http.StatusInternalServerError, nil), fmt.Errorf("unknown operation %s", operation)
	}
}

// The named timer makes the unnamed one fire.
func (worker) Timer(_ context.Context, turn api.TimerTurn) (api.ImplResponse, error) {
	if turn.Name != "" {
		return ok(api.TurnResult{State: pointer[any](turn.Name), Timer: pointer(0.0)})
	}

	return ok(api.TurnResult{State: pointer[any]([]any{turn.State, "unnamed"})})
}

func (worker) Job(_ context.Context, _ string, job api.JobRequest) (api.ImplResponse, error) {
	return ok(api.JobResponse{Result: job.Body})
}

func (worker) Result(_ context.Context, turn api.ResultTurn) (api.ImplResponse, error) {
	return ok(api.TurnResult{State: pointer[any]([]any{turn.Name, turn.Result})})
}

func (worker) Message(_ context.Context, turn api.MessageTurn) (api.ImplResponse, error) {
	return ok(api.TurnResult{State: turn.Body})
}

func (worker) Messages(_ context.Context, turns []api.MessageTurn) (api.ImplResponse, error) {
	var results []api.TurnResult
	for _, turn := range turns {
		results = append(results, api.TurnResult{Key: &turn.Key, State: turn.Body})
	}

	return ok(results)
}

func main() {
	router := api.NewRouter(api.NewDefaultAPIController(worker{}))

	log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Getenv("PORT"), router))
}
