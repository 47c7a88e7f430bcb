package channel

import (
	"strings"
	"testing"
)

func TestWebPushPayloadHasContentWithinItsLimit(t *testing.T) {
	m := &Message{JobID: "j", Title: "T", Body: "B"}
	m.Extras = Extras{Link: "/a?b&c", Data: map[string]string{"k": "v"}, Image: "https://a/i.png", Sound: "default", Badge: new(uint32(0))}

	const want = `{"app_badge":0,"body":"B","data":{"k":"v"},"image":"https://a/i.png","job_id":"j","link":"/a?b&c","sound":"default","title":"T"}`
	if got := string(webPushPayload(m)); got != want {
		t.Errorf("got %s, want %s", got, want)
	}

	for excess, wantFits := range []bool{true, false} {
		m.Data["k"] = strings.Repeat("v", 1+maxWebPushBytes-len(want)+excess)
		if got := new(webPush).Fits(m); got != wantFits {
			t.Errorf("%d bytes above the limit: Fits() = %v, want %v", excess, got, wantFits)
		}
	}
}
