package sessions

import (
	"strings"
	"testing"
)

func TestSearchListsMatchingSessions(t *testing.T) {
	logIn(t, "create", "search-a", "--device", "os=SearchOS")
	logIn(t, "create", "search-b")
	out := shell.Must(t, "session", "search", "--device", "searchos", "--created-after", "1h")
	if !strings.Contains(out, "search-a") || strings.Contains(out, "search-b") {
		t.Errorf("got %s, want only search-a", out)
	}
}
