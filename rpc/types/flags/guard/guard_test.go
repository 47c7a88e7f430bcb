package guard_test

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/flags"
)

const path = "/api/v1/flags/p/f"

type cluster struct {
	*servetest.Cluster
	t *testing.T
}

func run(t *testing.T, test func(cluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, flags.Type)
		defer c.Close()
		test(cluster{c, t})
	})
}

func (c cluster) put(versions ...string) {
	c.t.Helper()
	for _, v := range versions {
		definition := `{"state":"ENABLED","variants":{"on":"` + v + `","off":""},"defaultVariant":"on"}`
		c.write(path, definition)
	}
}

func (c cluster) write(path, definition string) {
	c.t.Helper()
	if status, r := c.REST("PUT", path, definition); status != 200 {
		c.t.Fatalf("%s: got %d %v", definition, status, r)
	}
	time.Sleep(time.Second)
}

func (c cluster) post(suffix, body string) map[string]any {
	c.t.Helper()
	status, r := c.REST("POST", path+suffix, body)
	if status != 200 {
		c.t.Errorf("%s: got %d %v, want 200", suffix, status, r)
	}
	return r
}

func (c cluster) alert(query, body, action, version string) {
	c.t.Helper()
	r := c.post("/guard"+query, body)
	flag, err := pb.NewFlagsClient(c.Conn).Get(c.t.Context(), &pb.GetRequest{Project: "p", Key: "f"})
	if r["action"] != action || !strings.Contains(flag.GetDefinition(), version) || (action == "kill" && flag.KilledVariant != "off") {
		c.t.Errorf("%s: got %v and %v, %v, want %s and %s", body, r, flag, err, action, version)
	}
}

func firing(name string) string {
	return fmt.Sprintf(`{"status":"firing","alerts":[{"status":"firing","labels":{"alertname":%q},"startsAt":%q}]}`, name, time.Now().Format(time.RFC3339))
}

func TestRepeatedAlertsRollBackOnce(t *testing.T) {
	run(t, func(c cluster) {
		c.put("v1", "v2", "v3")
		var alerts sync.WaitGroup
		for range 8 {
			alerts.Go(func() { c.post("/guard", firing("Errors")) })
		}
		alerts.Wait()

		c.alert("", "", "none", "v2")
		h, err := pb.NewFlagsClient(c.Conn).History(c.t.Context(), &pb.HistoryRequest{Project: "p", Key: "f"})
		if len(h.GetChanges()) != 4 || h.Changes[0].Action != "guard" || h.Changes[0].Reason != "alert Errors" {
			c.t.Errorf("got %v, %v, want one entry of the guard", h, err)
		}

		c.post("/kill", `{}`)
		c.post("/kill", `{"lift":true}`)
		c.alert("", "", "none", "v2")
	})
}

func TestAnAlertUndoesNeitherAFixNorARevert(t *testing.T) {
	run(t, func(c cluster) {
		c.put("v1", "v2")
		old := firing("Errors")
		c.alert("", old, "revert", "v1")
		c.put("fix")
		c.alert("", old, "none", "fix")
		c.alert("", firing("Errors"), "revert", "v1")
		c.put("v4")
		c.post("/revert", `{}`)
		c.alert("", "", "none", "v1")
	})
}

func TestOnlyFiringAlertsAct(t *testing.T) {
	run(t, func(c cluster) {
		c.put("v1", "v2")
		for _, body := range []string{`{"title":1,"status":"resolved"}`, `{"state":"OK"}`, `{"alerts":[{"status":"resolved"}]}`, firing("TestAlert")} {
			c.alert("", body, "none", "v2")
		}

		for query, want := range map[string]int{"environment=test": 400, "action=undo": 400, "env=%zz": 400, "env=test": 404} {
			if got, r := c.REST("POST", path+"/guard?"+query, ""); got != want {
				c.t.Errorf("%s: got %d %v, want %d", query, got, r, want)
			}
		}

		c.alert("", "the shop is down", "revert", "v1")
	})
}

func TestTheGuardKillsOnRequestOrWithoutAPreviousDefinition(t *testing.T) {
	run(t, func(c cluster) {
		c.put("v1")
		old := firing("Errors")
		c.alert("", old, "kill", "v1")
		c.alert("", "", "none", "v1")
		c.post("/kill", `{"lift":true}`)
		c.alert("", old, "none", "v1")
		c.put("v2")
		c.alert("?action=kill", firing("Errors"), "kill", "v2")
	})
}

// Fields of boolean flags, from the smallest reach to the largest.
const (
	off     = `"defaultVariant":"off"`
	staff   = off + `,"targeting":{"if":[{"$ref":"staff"},"on"]}`
	tenth   = off + `,"targeting":{"if":[{"$ref":"staff"},"on",{"fractional":[["on",1],["off",9]]}]}`
	half    = staff + `,"rollout":{"variant":"on","steps":[{"at":"1999-01-01T00:00:00Z","percent":50}]}`
	growing = staff + `,"rollout":{"variant":"on","steps":[{"at":"1999-01-01T00:00:00Z","percent":50},{"at":"2030-01-01T00:00:00Z","percent":100}]}`
	on      = `"defaultVariant":"on"`
	// These reach other callers.
	lastTenth = off + `,"targeting":{"if":[{"$ref":"staff"},"on",{"fractional":[["off",9],["on",1]]}]}`
	paying    = off + `,"targeting":{"if":[{"var":"paying"},"on"]}`
)

func (c cluster) boolean(fields ...string) {
	c.t.Helper()
	c.write("/api/v1/segments/p/staff", `{"keys":["ann"]}`)
	for _, f := range fields {
		c.write(path, `{"state":"ENABLED","variants":{"on":true,"off":false},`+f+`}`)
	}
}

func TestARollbackNeverGivesTheFeatureToMoreClients(t *testing.T) {
	growth := []string{off, staff, tenth, half, growing, on}
	for i, before := range growth {
		for j, after := range growth {
			want := "kill"
			switch {
			case i == j:
				continue
			case after == off:
				want = "none"
			case i < j:
				want = "revert"
			}

			run(t, func(c cluster) {
				c.boolean(before, after)
				c.alert("", "", want, "")
			})
		}
	}

	for _, other := range []string{lastTenth, paying} {
		run(t, func(c cluster) {
			c.boolean(other, half)
			c.alert("", "", "kill", "")
		})
	}
}

func TestTheGuardLooksPastChangesThatServeTheSame(t *testing.T) {
	run(t, func(c cluster) {
		c.boolean(off, on, on+`,"description":"checkout"`, on+`,"owners":["ann"],"metadata":{"team":"web"}`)
		c.alert("", firing("Errors"), "revert", off)
	})
}

func TestTheGuardKillsIfTheReleaseMayHaveBeenAChangeOfASegment(t *testing.T) {
	run(t, func(c cluster) {
		c.boolean(staff, tenth)
		c.write("/api/v1/segments/p/staff", `{"rule":true}`)
		c.alert("", "", "kill", "")
	})
}

func TestAChangeDuringAnAlertIsKeptOnlyIfItNarrows(t *testing.T) {
	for change, want := range map[string]string{off: "none", tenth: "none", on: "kill", paying: "kill"} {
		run(t, func(c cluster) {
			c.boolean(off, half)
			began := firing("Errors")
			time.Sleep(time.Second)
			c.boolean(change)
			c.alert("", began, want, "")
		})
	}
}

const onOff = `{"state":"ENABLED","variants":{"on":true,"off":false},`

func TestAChangeWithoutEffectIsNotWhatTheGuardUndoes(t *testing.T) {
	run(t, func(c cluster) {
		c.write(path, onOff+`"defaultVariant":"on"}`)
		c.write(path, onOff+`"defaultVariant":"on","offVariant":"off"}`)
		c.alert("", "", "kill", "")
	})
}

func TestARevertThatReleasesTheFeatureStaysGuarded(t *testing.T) {
	run(t, func(c cluster) {
		c.write(path, onOff+`"defaultVariant":"on"}`)
		c.write(path, onOff+`"defaultVariant":"off"}`)
		c.post("/revert", `{}`)
		time.Sleep(time.Second)
		c.alert("", firing("Errors"), "kill", "")
	})
}

func TestASegmentThatGrowsAfterARollbackIsARelease(t *testing.T) {
	run(t, func(c cluster) {
		c.write("/api/v1/segments/p/s", `{"keys":["ann"]}`)
		c.write(path, onOff+`"defaultVariant":"off","targeting":{"if":[{"$ref":"s"},"on"]}}`)
		c.write(path, onOff+`"defaultVariant":"on"}`)
		c.alert("", "", "revert", "$ref")
		c.alert("", "", "none", "$ref")
		c.write("/api/v1/segments/p/s", `{"keys":["ann","bob"]}`)
		c.alert("", "", "kill", "$ref")
	})
}

func TestAFixByHandIsNotUndoneWithoutAnOffVariant(t *testing.T) {
	run(t, func(c cluster) {
		for _, variant := range []string{"old", "new", "old"} {
			c.write(path, `{"state":"ENABLED","variants":{"old":"v1","new":"v2"},"defaultVariant":"`+variant+`"}`)
		}
		c.alert("", "", "none", `"defaultVariant":"old"`)
	})
}
