package process

import (
	"log/slog"
	"strings"
	"testing"
)

// otherFiles is the number of descriptors that a node uses outside its fileBudget, including its connections to other nodes.
const otherFiles = 50

func TestFileDescriptorBudgetFitsWithinLimit(t *testing.T) {
	const healthCheckConns = 3 * 4 // connections for health checks
	for _, limit := range []int{256, 1024, 4096, 65536, 1 << 20} {
		s := newFileBudget(limit)
		if sum := 2*s.tables + s.grpc + s.http + s.peer + healthCheckConns + otherFiles; sum > limit || min(s.tables, s.grpc, s.http, s.peer) < 10 {
			t.Errorf("limit %d: got %+v, want a budget that leaves %d descriptors free and gives each component at least 10", limit, s, healthCheckConns+otherFiles)
		}
	}
}

func TestLowFileLimitIsReportedWithAdvice(t *testing.T) {
	for _, tt := range []struct {
		limit, nodes           int
		wantError, wantWarning bool
	}{{255, 1, true, false}, {256, 1, false, true}, {512, 3, true, false}, {4096, 3, false, false}} {
		var log strings.Builder
		err := checkFileLimit(tt.limit, tt.nodes, slog.New(slog.NewTextHandler(&log, nil)))
		if wantError := err != nil && strings.Contains(err.Error(), "ulimit -n"); wantError != tt.wantError || strings.Contains(log.String(), "ulimit -n") != tt.wantWarning {
			t.Errorf("%+v: got the error %v and the log %q", tt, err, log.String())
		}
	}
}
