package limits

import (
	"strings"
	"testing"
)

func TestTopEscapesControlCharactersInClientIDs(t *testing.T) {
	shell.Must(t, "policy", "create", "--name", "tight", "--algorithm", "fixed_window", "--rate", "1", "--calendar", "year")
	for _, client := range []string{"tom", "tom", "\x1b[2J"} {
		shell.Run(t, "limit", "check", client, "--policy", "tight", "--weight", "2")
	}

	out, notes, code := shell.Run(t, "limit", "top", "--policy", "tight")
	want := `CLIENT POLICY DENIED WOULD DENY tom tight 2 0 "\x1b[2J" tight 1 0`
	if got := strings.Join(strings.Fields(out), " "); got != want || code != 0 || !strings.Contains(notes, "3 denied") {
		t.Errorf("got %q, %q and exit code %d, want %q and 3 denied", got, notes, code, want)
	}
}
