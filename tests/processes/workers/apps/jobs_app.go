// Jobs on Go's server, for `stateful/job_frameworks.rs`.
package main

import (
	"encoding/json"
	"log"
	"net/http"
	"os"
	"path/filepath"
	"time"
)

type object = map[string]any

type request struct {
	Key     string
	Attempt int
	Jobs    map[string]struct{ Progress any }
	Body    struct{ Seconds, Steps, Failures int }
}

// The field that is not set is sent as null.
type line struct {
	Progress any `json:"progress"`
	Result   any `json:"result"`
}

func decode[T any](r *http.Request) (value T) {
	if err := json.NewDecoder(r.Body).Decode(&value); err != nil {
		panic(err)
	}

	return value
}

func stream(w http.ResponseWriter, r *http.Request) {
	job := decode[request](r)

	for step := 1; step <= job.Body.Steps && r.Context().Err() == nil; step++ {
		json.NewEncoder(w).Encode(line{Progress: step})
		w.(http.Flusher).Flush()
		time.Sleep(100 * time.Millisecond)
	}

	os.WriteFile(filepath.Join(os.Getenv("CONTROL"), job.Key), nil, 0o600)

	if job.Attempt <= job.Body.Failures {
		http.Error(w, "on purpose", http.StatusInternalServerError)
		return
	}

	json.NewEncoder(w).Encode(line{Result: job.Attempt})
}

func handle(path string, handler func(*http.Request) any) {
	http.HandleFunc(path, func(w http.ResponseWriter, r *http.Request) { json.NewEncoder(w).Encode(handler(r)) })
}

func main() {
	jobs := object{"sleep": 10, "stream": 10}
	health := object{"operations": []string{"run"}, "reads": []string{"view"}, "jobs": jobs, "nulls": "ignore"}

	handle("/health", func(*http.Request) any { return health })
	handle("/call/run", func(r *http.Request) any { return decode[object](r)["body"] })
	handle("/call/view", func(r *http.Request) any { return object{"reply": decode[request](r).Jobs["job"].Progress} })
	handle("/result", func(r *http.Request) any { return object{"state": decode[object](r)} })

	handle("/job/sleep", func(r *http.Request) any {
		job := decode[request](r)
		time.Sleep(time.Duration(job.Body.Seconds) * time.Second)

		return line{Result: job.Attempt}
	})

	http.HandleFunc("/job/stream", stream)
	log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Getenv("PORT"), nil))
}
