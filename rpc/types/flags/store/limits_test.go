package store

import (
	"runtime"
	"strings"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func TestDifferencesDoNotCopyALongPathForEachElement(t *testing.T) {
	long := strings.Repeat("k", 4000)
	for key, want := range map[string]string{long: "/a/" + long + "/20000", long + long: "/a"} {
		prefix := `{"a":{"` + key + `":[` + strings.Repeat("0,", 20_000)
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		got := describe(eval.Name{}, &pb.Version{Definition: prefix + "1]}}"}, &pb.Version{Definition: prefix + "2]}}"}).Differences
		runtime.ReadMemStats(&after)
		if bytes := after.TotalAlloc - before.TotalAlloc; len(got) != 1 || got[0].Path != want || bytes > 30<<20 {
			t.Errorf("key of %d bytes: got %v after allocating %d bytes", len(key), got, bytes)
		}
	}
}

func TestAtTheMemoryLimitOnlyGrowthIsRefused(t *testing.T) {
	withStores(t, func(t *testing.T, s, _ testStore) {
		s.put("f", 1)
		s.mu.Lock()
		s.memory = maxMemory
		s.mu.Unlock()
		if _, err := s.Put(t.Context(), putRequest("g", 1, ""), eval.Flag); serve.CodeOf(err) != fsm.Exhausted {
			t.Errorf("got %v, want Exhausted", err)
		}
		s.put("f", 2)
		s.ok(s.Kill(t.Context(), &pb.KillRequest{Project: "shop", Key: "f"}, ""))
		s.ok(s.Delete(t.Context(), &pb.DeleteRequest{Project: "shop", Key: "f"}, eval.Flag))
		s.put("g", 1)
	})
}
