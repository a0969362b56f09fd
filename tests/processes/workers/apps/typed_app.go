// The cart of typed_app.py, with structs that have no omitempty. Its messages are slow, panic or exit.
// A call that adds the item "panic" panics too, unless the file "fixed" exists in CONTROL at startup.
package main

import (
	"encoding/json"
	"log"
	"net/http"
	"os"
	"time"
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

func handle(path string, decide func(turn) result) {
	http.HandleFunc(path, func(w http.ResponseWriter, r *http.Request) {
		var t turn
		json.NewDecoder(r.Body).Decode(&t)
		json.NewEncoder(w).Encode(decide(t))
	})
}

func main() {
	_, err := os.Stat(os.Getenv("CONTROL") + "/fixed")
	isFixed := err == nil

	http.HandleFunc("/health", func(w http.ResponseWriter, _ *http.Request) {
		json.NewEncoder(w).Encode(health{Operations: []string{"add", "arm", "look", "forget"}, Nulls: "ignore"})
	})

	handle("/call/add", func(t turn) result {
		if t.Body.Item == "panic" && !isFixed {
			panic("a bug in the handler")
		}

		return result{State: &cart{append(t.State.Items, t.Body.Item), t.State.Balance + t.Body.By}}
	})
	handle("/call/arm", func(t turn) result { return result{Timer: &t.Body.Seconds} })
	handle("/call/look", func(turn) result { return result{} })
	handle("/call/forget", func(turn) result { return result{Clear: []string{"state", "timer"}} })
	handle("/message", func(t turn) result {
		switch t.Body.Item {
		case "panic":
			panic("a poisonous message")
		case "exit":
			log.Fatal("a fatal message")
		}

		time.Sleep(time.Duration(t.Body.Seconds * float64(time.Second)))
		return result{State: &cart{Items: []string{}, Balance: t.State.Balance + 1}}
	})

	log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Getenv("PORT"), nil))
}
