// Builds a graph, submits it to a coordinator, and prints the response with the run ID:
//
//	DAGMAR_ADDR=127.0.0.1:7420 DAGMAR_TOKEN_FILE=coordinator/token go run submit.go
package main

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
)

type object = map[string]any

func main() {
	cities := []string{"oslo", "rome"}
	steps := object{"report": object{"command": "echo reported", "needs": cities}}
	for _, city := range cities {
		steps[city] = object{"command": "echo loaded " + city}
	}
	graph, _ := json.Marshal(object{"steps": steps})

	id := make([]byte, 16) // a retry with the same id returns the same run
	rand.Read(id)
	body, _ := json.Marshal(object{"requestId": id, "pipeline": string(graph)})
	token, _ := os.ReadFile(os.Getenv("DAGMAR_TOKEN_FILE"))
	address, _, _ := strings.Cut(os.Getenv("DAGMAR_ADDR"), ",") // any coordinator will do
	url := "http://" + address + "/dagmar.v1.RunService/SubmitRun"
	request, _ := http.NewRequest("POST", url, bytes.NewReader(body))
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("Authorization", "Bearer "+string(bytes.TrimSpace(token)))

	response, err := http.DefaultClient.Do(request)
	if err != nil || response.StatusCode != http.StatusOK {
		log.Fatal("the graph was not submitted: ", err, response)
	}
	io.Copy(os.Stdout, response.Body)
}
