// The cart of typed_app.py, with structs that have no omitempty.
package main

import (
	"encoding/json"
	"log"
	"net/http"
	"os"
)

type cart struct {
	Items   []string `json:"items"`
	Balance int      `json:"balance"`
}

type turn struct {
	State cart
	Body  struct {
		Item    string
		By      int
		Seconds float64
	}
}

type result struct {
	State   *cart    `json:"state"`
	Reply   any      `json:"reply"`
	Timer   *float64 `json:"timer"`
	Publish []any    `json:"publish"`
	Clear   []string `json:"clear"`
}

type health struct {
	Operations []string `json:"operations"`
	Reads      []string `json:"reads"`
	Nulls      string   `json:"nulls"`
}

func handle(operation string, decide func(turn) result) {
	http.HandleFunc("/call/"+operation, func(w http.ResponseWriter, r *http.Request) {
		var t turn
		json.NewDecoder(r.Body).Decode(&t)
		json.NewEncoder(w).Encode(decide(t))
	})
}

func main() {
	http.HandleFunc("/health", func(w http.ResponseWriter, _ *http.Request) {
		json.NewEncoder(w).Encode(health{Operations: []string{"add", "arm", "look", "forget"}, Nulls: "ignore"})
	})

	handle("add", func(t turn) result {
		return result{State: &cart{append(t.State.Items, t.Body.Item), t.State.Balance + t.Body.By}}
	})
	handle("arm", func(t turn) result { return result{Timer: &t.Body.Seconds} })
	handle("look", func(turn) result { return result{} })
	handle("forget", func(turn) result { return result{Clear: []string{"state", "timer"}} })

	log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Getenv("PORT"), nil))
}
