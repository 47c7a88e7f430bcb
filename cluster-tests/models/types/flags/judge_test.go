package flags

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
)

// validHistory returns a history without violations. Operation i creates revision i+1, except that the last two
// operations create no revision.
func validHistory() ([]history.Op, []observation) {
	ops := []history.Op{
		{Input: write{apply, []int{0, 1}, 1}, Output: uint32(1)},
		{Input: write{kill, []int{0}, 2}, Output: uint32(2)},
		{Input: write{put, []int{0}, 3}, Output: uint32(3)},
		{Input: write{put, []int{2}, 4}},
		{Input: write{remove, []int{1}, 5}, Output: uint32(5)},
		{Input: write{prune, []int{0}, 6}, Output: uint32(6)},
		{Input: write{kill, []int{0}, 7}, Output: uint32(6)},
		{Input: wait{6}, Output: uint32(6)},
	}

	for i := range ops {
		ops[i].Call = time.Duration(2 * i)
		ops[i].Return = time.Duration(2*i + 1)
		if ops[i].Output != nil {
			ops[i].Outcome = history.Definite
		}
	}
	return ops, []observation{{"a", 1, state{1, 1}}, {"a", 3, state{-3, 1}}, {"a", 5, state{-3, 0, 4}}, {"b", 2, state{-1, 1}}, {"b", 6, state{-6}}}
}

func TestJudgeAcceptsValidHistory(t *testing.T) {
	if j := judge(validHistory()); len(j.Violations)+len(j.Vacuous()) > 0 {
		t.Errorf("got %+v, want no violations and no vacuous check", j)
	}
}

func TestJudgeReportsViolations(t *testing.T) {
	for _, test := range []struct {
		name, want string
		corrupt    func([]history.Op, []observation)
	}{
		{"half of an apply", "served 0 for flag 1", func(_ []history.Op, v []observation) { v[0].state[1] = 0 }},
		{"skipped delete", "served 1 for flag 1", func(_ []history.Op, v []observation) { v[2].state[1] = 1 }},
		{"put lifts a kill", "served 3 for flag 0", func(_ []history.Op, v []observation) { v[1].state[0] = 3 }},
		{"going back", "went back", func(_ []history.Op, v []observation) { v[3].source = "a" }},
		{"executed twice", "no acknowledged write", func(_ []history.Op, v []observation) { v[4].revision = 7 }},
		{"failed but executed", "served 4 for flag 2", func(o []history.Op, _ []observation) { o[3].Outcome = history.Failed }},
		{"ignored kill", "not in effect", func(_ []history.Op, v []observation) { v[3].state[0] = 1 }},
		{"old revision", "before its call", func(o []history.Op, _ []observation) { o[5].Output = uint32(4) }},
		{"shared revision", "several writes", func(o []history.Op, _ []observation) { o[5].Call, o[5].Output = o[4].Call, o[4].Output }},
		{"WaitFor returns early", "waited for", func(o []history.Op, _ []observation) { o[7].Output = uint32(5) }},
	} {
		ops, observations := validHistory()
		test.corrupt(ops, observations)
		if got := fmt.Sprint(judge(ops, observations).Violations); !strings.Contains(got, test.want) {
			t.Errorf("%s: got %s, want %q", test.name, got, test.want)
		}
	}
}
