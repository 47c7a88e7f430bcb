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

// put writes one version of the flag for each string, with that string as the value of the variant "on".
func (c cluster) put(versions ...string) {
	c.t.Helper()
	for _, v := range versions {
		definition := `{"state":"ENABLED","variants":{"on":"` + v + `","off":""},"defaultVariant":"on"}`
		c.write(path, definition)
	}
}

// write puts a definition and then advances the clock, so that changes and alerts have distinct times.
func (c cluster) write(path, definition string) {
	c.t.Helper()
	if status, resp := c.REST("PUT", path, definition); status != 200 {
		c.t.Fatalf("%s: got %d %v", definition, status, resp)
	}
	time.Sleep(time.Second)
}

func (c cluster) post(suffix, body string) map[string]any {
	c.t.Helper()
	status, resp := c.REST("POST", path+suffix, body)
	if status != 200 {
		c.t.Errorf("%s: got %d %v, want 200", suffix, status, resp)
	}
	return resp
}

// expectAlert posts an alert, and checks the guard's action and that the flag's definition then contains wantText.
func (c cluster) expectAlert(query, body, wantAction, wantText string) {
	c.t.Helper()
	resp := c.post("/guard"+query, body)
	flag, err := pb.NewFlagsClient(c.Conn).Get(c.t.Context(), &pb.GetRequest{Project: "p", Key: "f"})
	if resp["action"] != wantAction || !strings.Contains(flag.GetDefinition(), wantText) || (wantAction == "kill" && flag.KilledVariant != "off") {
		c.t.Errorf("%s: got %v and %v, %v, want %s and %s", body, resp, flag, err, wantAction, wantText)
	}
}

// firingAlert returns an Alertmanager payload for an alert that starts now.
func firingAlert(name string) string {
	return fmt.Sprintf(`{"status":"firing","alerts":[{"status":"firing","labels":{"alertname":%q},"startsAt":%q}]}`, name, time.Now().Format(time.RFC3339))
}

func TestRepeatedAlertsRollBackOnce(t *testing.T) {
	run(t, func(c cluster) {
		c.put("v1", "v2", "v3")
		var alerts sync.WaitGroup
		for range 8 {
			alerts.Go(func() { c.post("/guard", firingAlert("Errors")) })
		}
		alerts.Wait()

		c.expectAlert("", "", "none", "v2")
		h, err := pb.NewFlagsClient(c.Conn).History(c.t.Context(), &pb.HistoryRequest{Project: "p", Key: "f"})
		if len(h.GetChanges()) != 4 || h.Changes[0].Action != "guard" || h.Changes[0].Reason != "alert Errors" {
			c.t.Errorf("got %v, %v, want 4 changes, the newest by the guard", h, err)
		}

		c.post("/kill", `{}`)
		c.post("/kill", `{"lift":true}`)
		c.expectAlert("", "", "none", "v2")
	})
}

func TestAlertDoesNotUndoLaterFixOrManualRevert(t *testing.T) {
	run(t, func(c cluster) {
		c.put("v1", "v2")
		old := firingAlert("Errors")
		c.expectAlert("", old, "revert", "v1")
		c.put("fix")
		c.expectAlert("", old, "none", "fix")
		c.expectAlert("", firingAlert("Errors"), "revert", "v1")
		c.put("v4")
		c.post("/revert", `{}`)
		c.expectAlert("", "", "none", "v1")
	})
}

func TestOnlyFiringAlertsTriggerRollback(t *testing.T) {
	run(t, func(c cluster) {
		c.put("v1", "v2")
		for _, body := range []string{`{"title":1,"status":"resolved"}`, `{"state":"OK"}`, `{"alerts":[{"status":"resolved"}]}`, firingAlert("TestAlert")} {
			c.expectAlert("", body, "none", "v2")
		}

		for query, want := range map[string]int{"environment=test": 400, "action=undo": 400, "env=%zz": 400, "env=test": 404} {
			if got, resp := c.REST("POST", path+"/guard?"+query, ""); got != want {
				c.t.Errorf("%s: got %d %v, want %d", query, got, resp, want)
			}
		}

		c.expectAlert("", "the shop is down", "revert", "v1")
	})
}

func TestGuardKillsOnRequestOrWithoutPreviousDefinition(t *testing.T) {
	run(t, func(c cluster) {
		c.put("v1")
		old := firingAlert("Errors")
		c.expectAlert("", old, "kill", "v1")
		c.expectAlert("", "", "none", "v1")
		c.post("/kill", `{"lift":true}`)
		c.expectAlert("", old, "none", "v1")
		c.put("v2")
		c.expectAlert("?action=kill", firingAlert("Errors"), "kill", "v2")
	})
}

// JSON fields of boolean flags, ordered by their reach (the clients that get the feature), from smallest to largest.
const (
	off     = `"defaultVariant":"off"`
	staff   = off + `,"targeting":{"if":[{"$ref":"staff"},"on"]}`
	tenth   = off + `,"targeting":{"if":[{"$ref":"staff"},"on",{"fractional":[["on",1],["off",9]]}]}`
	half    = staff + `,"rollout":{"variant":"on","steps":[{"at":"1999-01-01T00:00:00Z","percent":50}]}`
	growing = staff + `,"rollout":{"variant":"on","steps":[{"at":"1999-01-01T00:00:00Z","percent":50},{"at":"2030-01-01T00:00:00Z","percent":100}]}`
	on      = `"defaultVariant":"on"`
	// Each of these two reaches some clients that the constant half does not, and misses some that it does.
	lastTenth = off + `,"targeting":{"if":[{"$ref":"staff"},"on",{"fractional":[["off",9],["on",1]]}]}`
	paying    = off + `,"targeting":{"if":[{"var":"paying"},"on"]}`
)

// putBoolean writes the segment "staff", and then one version of a boolean flag for each string of JSON fields.
func (c cluster) putBoolean(fields ...string) {
	c.t.Helper()
	c.write("/api/v1/segments/p/staff", `{"keys":["ann"]}`)
	for _, f := range fields {
		c.write(path, `{"state":"ENABLED","variants":{"on":true,"off":false},`+f+`}`)
	}
}

func TestRollbackNeverEnablesFeatureForMoreClients(t *testing.T) {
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
				c.putBoolean(before, after)
				c.expectAlert("", "", want, "")
			})
		}
	}

	for _, other := range []string{lastTenth, paying} {
		run(t, func(c cluster) {
			c.putBoolean(other, half)
			c.expectAlert("", "", "kill", "")
		})
	}
}

func TestGuardSkipsMetadataOnlyChanges(t *testing.T) {
	run(t, func(c cluster) {
		c.putBoolean(off, on, on+`,"description":"checkout"`, on+`,"owners":["ann"],"metadata":{"team":"web"}`)
		c.expectAlert("", firingAlert("Errors"), "revert", off)
	})
}

func TestGuardKillsIfSegmentChangedAfterRelease(t *testing.T) {
	run(t, func(c cluster) {
		c.putBoolean(staff, tenth)
		c.write("/api/v1/segments/p/staff", `{"rule":true}`)
		c.expectAlert("", "", "kill", "")
	})
}

func TestChangeDuringAlertIsKeptOnlyIfItNarrowsReach(t *testing.T) {
	for change, want := range map[string]string{off: "none", tenth: "none", on: "kill", paying: "kill"} {
		run(t, func(c cluster) {
			c.putBoolean(off, half)
			began := firingAlert("Errors")
			time.Sleep(time.Second)
			c.putBoolean(change)
			c.expectAlert("", began, want, "")
		})
	}
}

const onOff = `{"state":"ENABLED","variants":{"on":true,"off":false},`

func TestGuardKillsIfLastChangeHadNoEffect(t *testing.T) {
	run(t, func(c cluster) {
		c.write(path, onOff+`"defaultVariant":"on"}`)
		c.write(path, onOff+`"defaultVariant":"on","offVariant":"off"}`)
		c.expectAlert("", "", "kill", "")
	})
}

func TestGuardKillsAfterManualRevertEnablesFeature(t *testing.T) {
	run(t, func(c cluster) {
		c.write(path, onOff+`"defaultVariant":"on"}`)
		c.write(path, onOff+`"defaultVariant":"off"}`)
		c.post("/revert", `{}`)
		time.Sleep(time.Second)
		c.expectAlert("", firingAlert("Errors"), "kill", "")
	})
}

func TestGuardKillsIfSegmentGrowsAfterRollback(t *testing.T) {
	run(t, func(c cluster) {
		c.write("/api/v1/segments/p/s", `{"keys":["ann"]}`)
		c.write(path, onOff+`"defaultVariant":"off","targeting":{"if":[{"$ref":"s"},"on"]}}`)
		c.write(path, onOff+`"defaultVariant":"on"}`)
		c.expectAlert("", "", "revert", "$ref")
		c.expectAlert("", "", "none", "$ref")
		c.write("/api/v1/segments/p/s", `{"keys":["ann","bob"]}`)
		c.expectAlert("", "", "kill", "$ref")
	})
}

func TestGuardKeepsManualRollbackOfFlagWithoutOffVariant(t *testing.T) {
	run(t, func(c cluster) {
		for _, variant := range []string{"old", "new", "old"} {
			c.write(path, `{"state":"ENABLED","variants":{"old":"v1","new":"v2"},"defaultVariant":"`+variant+`"}`)
		}
		c.expectAlert("", "", "none", `"defaultVariant":"old"`)
	})
}

// rolloutIn returns the JSON fields of a flag that is switched on for all clients after the given time.
func rolloutIn(d time.Duration) string {
	return off + fmt.Sprintf(`,"rollout":{"variant":"on","steps":[{"at":%q,"percent":100}]}`, time.Now().Add(d).Format(time.RFC3339))
}

// expectVariant checks the variant that the flag serves to a client.
func (c cluster) expectVariant(want string) {
	c.t.Helper()
	if got := c.post("/explain", `{"context":{"targetingKey":"bob"}}`)["variant"]; got != want {
		c.t.Errorf("got the variant %v, want %s", got, want)
	}
}

func TestRollbackStopsRestoredRollout(t *testing.T) {
	for _, variants := range []string{`{"on":true,"off":false}`, `{"on":"new","off":"old"}`} {
		run(t, func(c cluster) {
			for _, fields := range []string{rolloutIn(time.Minute), rolloutIn(-time.Minute)} {
				c.write(path, `{"state":"ENABLED","variants":`+variants+`,`+fields+`}`)
			}
			c.expectAlert("", "", "revert", "")

			time.Sleep(2 * time.Minute)
			c.expectVariant("off")
			c.expectAlert("", "", "none", "")
		})
	}
}

func TestGuardKillsInsteadOfRestoringRuleThatReadsClock(t *testing.T) {
	run(t, func(c cluster) {
		c.putBoolean(off+`,"targeting":{"if":[{">":[{"var":"$flagd.timestamp"},1900000000]},"on"]}`, on)
		c.expectAlert("", "", "kill", "")
	})
}

func TestGuardStaysArmedAfterManualRevertRestoresRollout(t *testing.T) {
	run(t, func(c cluster) {
		c.putBoolean(rolloutIn(time.Minute), on)
		c.post("/revert", `{}`)

		time.Sleep(2 * time.Minute)
		c.expectVariant("on")
		c.expectAlert("", firingAlert("Errors"), "kill", "")
	})
}
