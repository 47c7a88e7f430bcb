package nodestatus

import (
	"encoding/json"
	"testing"
	"time"
)

func TestReportKeepsTheNamesOfThePeerProtocol(t *testing.T) {
	report := Report{NodeID: "a", DiskHeadroom: new(uint64(7)), DiskStalled: true, UnresponsivePeers: map[string]time.Duration{"b": 5}}
	const want = `{"NodeID":"a","DiskFull":false,"DiskSpare":7,"DiskHangs":true,"Silent":{"b":5}}`

	if got, err := json.Marshal(report); err != nil || string(got) != want {
		t.Errorf("got %s, %v, want %s", got, err, want)
	}
}
