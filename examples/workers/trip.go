// A saga: a trip books a flight, a hotel and a car, or none of them. The key is the trip.
//
// `book` with {"key","city"} starts it, and a watch of `status` shows how it ends. AGENCY is the URL of a service
// that books with PUT, refuses with 409, and cancels with DELETE. Without it, a stand-in has no cars in Venice.
//
//	nats-ring dev --state -- go run trip.go
package main

import (
	"cmp"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"fmt"
	"log"
	"net/http"
	"net/url"
	"os"
	"slices"
	"time"
)

type object = map[string]any

var items = []string{"flight", "hotel", "car"}

type trip struct {
	City   string `json:"city"`
	Status string `json:"status"` // booking, booked, cancelling or cancelled
	Reason string `json:"reason,omitempty"`

	// During a deploy, newer code may have added fields to the state. Without this, they would be erased.
	Unknown jsontext.Value `json:",embed"`
}

// The body of a call or job.
type step struct {
	City string `json:"city"`
	Item string `json:"item"`
}

// The fields of all requests that this worker gets.
type request struct {
	Key       string `json:"key"`
	State     *trip  `json:"state"`
	Body      step   `json:"body"`
	Operation string `json:"operation"`
	Result    bool   `json:"result"` // whether the item is booked
	Error     string `json:"error"`
}

func book(turn request) (object, error) {
	// A caller that does not know whether its trip has started can simply ask again.
	if turn.State != nil {
		return object{"reply": turn.State}, nil
	}

	started := trip{City: turn.Body.City, Status: "booking"}
	return next(started, "reserve", 0), nil
}

func status(turn request) (object, error) {
	return object{"reply": turn.State}, nil
}

func onResult(turn request) (object, error) {
	current := *turn.State
	index := slices.Index(items, turn.Body.Item)
	last := len(items) - 1

	switch {
	case turn.Operation == "reserve" && turn.Result && index == last:
		current.Status = "booked"
		return object{"state": current}, nil

	case turn.Operation == "reserve" && turn.Result:
		return next(current, "reserve", index+1), nil

	// An error does not prove that nothing was booked, and a restored trip may have got further before. So all items
	// are cancelled, the last one first: a trip that is restored later then cannot complete.
	case turn.Operation == "reserve":
		current.Status = "cancelling"
		current.Reason = fmt.Sprintf("no %s: %s", turn.Body.Item, cmp.Or(turn.Error, "none is available"))
		return next(current, "cancel", last), nil

	// A cancellation must never give up.
	case turn.Error != "":
		return next(current, "cancel", index), nil

	case index > 0:
		return next(current, "cancel", index-1), nil

	default:
		current.Status = "cancelled"
		return object{"state": current}, nil
	}
}

// next stores the trip and starts its next job, in one commit.
func next(current trip, operation string, index int) object {
	job := object{"operation": operation, "body": step{current.City, items[index]}, "timeout": 60, "attempts": 3}

	return object{"state": current, "reply": current, "jobs": object{"step": job}}
}

// callAgency returns the handler of a job. The job can run more than once, so the URL names its booking. The agency
// must also refuse a booking that it has cancelled, because an interrupted attempt can still arrive late.
func callAgency(method string) func(request) (object, error) {
	client := http.Client{Timeout: 50 * time.Second}

	return func(job request) (object, error) {
		if os.Getenv("AGENCY") == "" {
			time.Sleep(time.Second)
			return object{"result": job.Body != step{"Venice", "car"}}, nil
		}

		booking := url.Values{"trip": {job.Key}, "item": {job.Body.Item}, "city": {job.Body.City}}
		call, err := http.NewRequest(method, os.Getenv("AGENCY")+"?"+booking.Encode(), nil)
		if err != nil {
			return nil, err
		}

		response, err := client.Do(call)
		if err != nil {
			return nil, err
		}
		defer response.Body.Close()

		// A refusal is a result. Only a failure is retried.
		isRefused := method == http.MethodPut && response.StatusCode == http.StatusConflict
		if !isRefused && response.StatusCode/100 != 2 {
			return nil, fmt.Errorf("the agency responded with %s", response.Status)
		}

		return object{"result": !isRefused}, nil
	}
}

func handle(path string, handler func(request) (object, error)) {
	http.HandleFunc(path, func(w http.ResponseWriter, r *http.Request) {
		var decoded request
		if err := json.UnmarshalRead(r.Body, &decoded); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}

		response, err := handler(decoded)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadGateway)
			return
		}

		json.MarshalWrite(w, response)
	})
}

func main() {
	http.HandleFunc("/health", func(w http.ResponseWriter, _ *http.Request) {
		json.MarshalWrite(w, object{
			"operations": []string{"book"},
			"reads":      []string{"status"},
			"jobs":       object{"reserve": 100, "cancel": 100},
		})
	})

	handle("/call/book", book)
	handle("/call/status", status)
	handle("/result", onResult)
	handle("/job/reserve", callAgency(http.MethodPut))
	handle("/job/cancel", callAgency(http.MethodDelete))

	log.Fatal(http.ListenAndServe("127.0.0.1:"+cmp.Or(os.Getenv("PORT"), "9000"), nil))
}
