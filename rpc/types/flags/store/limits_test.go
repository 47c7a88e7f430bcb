package store

import (
	"fmt"
	"runtime"
	"strings"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestDiffAllocationIsBoundedForLongPaths(t *testing.T) {
	long := strings.Repeat("k", 4000)
	for key, want := range map[string]string{long: "/a/" + long + "/20000", long + long: "/a"} {
		prefix := `{"a":{"` + key + `":[` + strings.Repeat("0,", 20_000)
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)

		got := diffVersions(eval.Name{}, &pb.Version{Definition: prefix + "1]}}"}, &pb.Version{Definition: prefix + "2]}}"}).Differences
		runtime.ReadMemStats(&after)
		if bytes := after.TotalAlloc - before.TotalAlloc; len(got) != 1 || got[0].Path != want || bytes > 30<<20 {
			t.Errorf("key of %d bytes: got %v after allocating %d bytes, want one difference and at most 30 MiB", len(key), got, bytes)
		}
	}
}

// addFakeSets adds n environments of the project "shop" to the store's in-memory copy, each with the items of the set source.
func addFakeSets(s testStore, n int, source ID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for range n {
		s.sets[ID{Project: "shop", Env: fmt.Sprint("e", len(s.sets))}] = s.sets[source]
		s.memory += s.sets[source].set.Memory()
	}
}

func (s testStore) onlySet() (only ID) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	for id := range s.sets {
		only = id
	}
	return only
}

// putAs writes a flag as a principal with one grant, and returns the code of the error.
func (s testStore) putAs(t *testing.T, grant, project, env string) fsm.Code {
	req := putRequest("g", 1, "")
	req.Project = project
	req.Env = env
	_, err := s.Put(access.With(t.Context(), servetest.Principal(t, "ann", grant)), req, eval.Flag)
	if err != nil && serve.CodeOf(err) == fsm.OK {
		t.Fatal(err)
	}
	return serve.CodeOf(err)
}

func TestTenantIsLimitedToHalfOfSetCap(t *testing.T) {
	withStores(t, func(t *testing.T, s, _ testStore) {
		s.put("f", 1)
		addFakeSets(s, maxSets/2-1, s.onlySet())

		for _, tt := range []struct {
			grant, project string
			want           fsm.Code
		}{{"write:flags:shop/*", "shop", fsm.Exhausted}, {"write:flags:bank/*", "bank", fsm.OK}, {"write:flags", "shop", fsm.OK}} {
			if got := s.putAs(t, tt.grant, tt.project, "new"); got != tt.want {
				t.Errorf("a new set of %s with %s: got %v, want %v", tt.project, tt.grant, got, tt.want)
			}
		}
	})
}

func TestEmptySetDoesNotCountAgainstCap(t *testing.T) {
	withStores(t, func(t *testing.T, s, _ testStore) {
		s.put("f", 1)
		addFakeSets(s, maxSets-1, s.onlySet())
		if got := s.putAs(t, "write:flags", "bank", "new"); got != fsm.Exhausted {
			t.Errorf("at the limit on the number of sets: got %v, want Exhausted", got)
		}

		s.noError(s.Delete(t.Context(), &pb.DeleteRequest{Project: "shop", Key: "f"}, eval.Flag))
		if got := s.putAs(t, "write:flags", "bank", "new"); got != fsm.OK {
			t.Errorf("after one set was emptied: got %v, want OK", got)
		}
	})
}

func TestMemoryCapRejectsOnlyGrowth(t *testing.T) {
	withStores(t, func(t *testing.T, s, _ testStore) {
		large := putRequest("large", 1, "")
		large.Definition = `{"state": "ENABLED", "variants": {"a": "` + strings.Repeat("x", 30_000) + `"}, "defaultVariant": "a"}`
		s.noError(s.Put(t.Context(), large, eval.Flag))
		s.put("f", 1)

		id := s.onlySet()
		addFakeSets(s, int(maxMemory/s.published(id).set.Memory()), id)
		if got := s.putAs(t, "write:flags", id.Project, id.Env); got != fsm.Exhausted {
			t.Errorf("new flag at the memory cap: got %v, want Exhausted", got)
		}

		s.put("f", 2)
		s.noError(s.Kill(t.Context(), &pb.KillRequest{Project: "shop", Key: "f"}, ""))
		s.noError(s.Delete(t.Context(), &pb.DeleteRequest{Project: "shop", Key: "f", Lift: true}, eval.Flag))
	})
}
