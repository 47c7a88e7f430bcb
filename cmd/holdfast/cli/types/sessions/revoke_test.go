package sessions

import (
	"bytes"
	"encoding/json"
	"errors"
	"slices"
	"strings"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestSweepRevokesOnlySessionsThatMeetAllConditions(t *testing.T) {
	phone := logIn(t, "create", "sweep-a", "--device", "os=SweepOS 7", "--ip", "198.51.100.9", "--type", "mobile")
	laptop := logIn(t, "create", "sweep-b", "--device", "os=SweepOS 7", "--ip", "203.0.113.9")

	count := func(args ...string) (s sweepResult) {
		out := shell.Must(t, append([]string{"session", "sweep", "-o", "json", "--device", "sweepos"}, args...)...)
		if err := json.Unmarshal([]byte(out), &s); err != nil || s.Next != "" || s.Percent != 100 {
			t.Fatalf("sweep: %s, %v", out, err)
		}
		return s
	}
	if s := count("--dry-run"); s.Matched != 2 || s.Revoked != 0 || s.Scanned < 2 {
		t.Errorf("--dry-run: got %+v, want 2 matched and none revoked", s)
	}

	if s := count("--created-before", "1d"); s.Matched != 0 {
		t.Errorf("created more than a day ago: got %+v, want none", s)
	}
	if s := count("--ip-range", "198.51.100.0/24", "--created-before", "0s"); s.Matched != 1 || s.Revoked != 1 {
		t.Errorf("in one network: got %+v, want one revoked", s)
	}

	expectRejected(t, "revoked", "session", "validate", phone.Token)
	shell.Must(t, "session", "validate", laptop.Token)
}

// An interrupted sweep prints its cursor, and --next continues from there.
func TestSweepContinuesWhereItStopped(t *testing.T) {
	var out, errs bytes.Buffer
	c := &cli.CLI{Stdout: &out, Stderr: &errs, Format: "json"}

	var cursors []string
	steps := func(req *pb.RevokeMatchingRequest) (*pb.RevokeMatchingResponse, error) {
		cursors = append(cursors, req.Next)
		switch len(cursors) {
		case 1:
			return &pb.RevokeMatchingResponse{Scanned: 10, Revoked: 3, Next: "here", Percent: 40}, nil
		case 2:
			return nil, errors.New("lost")
		}
		return &pb.RevokeMatchingResponse{Scanned: 5, Revoked: 1, Percent: 100}, nil
	}
	if err := runSweep(c, &pb.RevokeMatchingRequest{Type: "web"}, steps); err == nil || out.Len() > 0 ||
		!strings.Contains(errs.String(), "--next here") || !strings.Contains(errs.String(), "3 of 10") {
		t.Errorf("stopped: %v\n%s%s", err, out.String(), errs.String())
	}

	if err := runSweep(c, &pb.RevokeMatchingRequest{Type: "web", Next: "here"}, steps); err != nil {
		t.Fatal(err)
	}
	if !slices.Equal(cursors, []string{"", "here", "here"}) {
		t.Errorf("got cursors %q, want \"\", here, here", cursors)
	}

	var s sweepResult
	if err := json.Unmarshal(out.Bytes(), &s); err != nil || s.Matched != 1 || s.Scanned != 5 {
		t.Errorf("resumed sweep printed %s, %v; want 1 matched of 5", out.String(), err)
	}
}
