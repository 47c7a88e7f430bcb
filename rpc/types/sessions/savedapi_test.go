package sessions

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestSavedSessionOverREST(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, Type)
		defer c.Close()

		want := func(verb, fields string, wantStatus int, name string, value any) {
			t.Helper()
			status, resp := c.REST("POST", "/api/v1/saved-sessions/"+verb, `{"token": "t", `+fields+`}`)
			if status != wantStatus || fmt.Sprint(resp[name]) != fmt.Sprint(value) {
				t.Errorf("%s %s: got %d %v, want %d with %s = %v", verb, fields, status, resp, wantStatus, name, value)
			}
		}

		const shop = `"namespace": "shop"`
		want("save", shop+`, "data": "YQ=="`, 400, "reason", "INVALID")
		want("touch", shop+`, "expires_in": 60`, 200, "found", false)
		want("save", shop+`, "data": "YQ==", "expires_in": 60`, 200, "found", false)
		want("find", `"namespace": "other"`, 200, "found", false)
		want("touch", shop+`, "expires_in": 120`, 200, "found", true)
		time.Sleep(time.Minute)
		want("find", shop, 200, "data", "YQ==")
		want("drop", shop, 200, "found", true)
		want("touch", shop+`, "expires_in": 60`, 200, "found", false)
		want("save", shop+`, "expires_in": 60`, 409, "reason", "CONFLICT")
		want("find", shop, 200, "found", false)
	})
}
