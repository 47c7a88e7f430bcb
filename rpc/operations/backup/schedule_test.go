package backup

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/backup"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	format "github.com/holdfastdb/holdfast/storage/backup"
)

// hourlyCluster is a fake cluster that is backed up every hour. Each backup takes a minute.
type hourlyCluster struct {
	id, dir string
	keep    int
	failing atomic.Bool
	started atomic.Int32
}

func (c *hourlyCluster) source(_ context.Context, _ *pb.BackupRequest, send func(*pb.BackupPart) error) error {
	c.started.Add(1)
	shards := []*pb.BackupShard{{}, {Id: 1, LastSlot: catalog.NumSlots - 1}}
	err := send(&pb.BackupPart{Header: &pb.BackupHeader{ClusterId: c.id, Created: timestamppb.Now(), Shards: shards}})

	time.Sleep(time.Minute)
	if c.failing.Load() {
		return errors.New("broken")
	}
	return err
}

// run runs the schedule on the given number of nodes for d, and returns the last node's job.
func (c *hourlyCluster) run(t *testing.T, nodes int, d time.Duration) (j *job) {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	defer cancel()

	s := Schedule{Dir: c.dir, Interval: time.Hour, Keep: format.Retention{Last: c.keep}, Ring: func(context.Context) (format.Ring, error) { return nil, nil }}
	var all sync.WaitGroup
	for range nodes {
		nodeJob := newJob(s, slog.New(slog.DiscardHandler), func() *catalog.Topology { return &catalog.Topology{Cluster: catalog.Cluster{ID: c.id}} }, c.source)
		all.Go(func() { nodeJob.run(ctx) })
		j = nodeJob
	}
	all.Wait()
	return j
}

func (c *hourlyCluster) wantBackups(t *testing.T, started, stored int) {
	t.Helper()
	if ids, _ := format.IDs(c.dir); int(c.started.Load()) != started || len(ids) != stored {
		t.Errorf("%d backups were started and %d are stored, want %d and %d", c.started.Load(), len(ids), started, stored)
	}
}

// gaugeAge returns the time since the Unix timestamp in a gauge.
func gaugeAge(t *testing.T, g prometheus.Gauge) time.Duration {
	r := prometheus.NewRegistry()
	r.MustRegister(g)
	families, err := r.Gather()
	if err != nil {
		t.Fatal(err)
	}
	return time.Since(time.Unix(int64(families[0].Metric[0].Gauge.GetValue()), 0))
}

func TestNodesThatShareDirectoryMakeOneBackupPerInterval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := &hourlyCluster{id: "c", dir: t.TempDir(), keep: 2}
		c.run(t, 3, 210*time.Minute)
		c.wantBackups(t, 4, 2)

		restarted := c.run(t, 1, time.Minute)
		c.wantBackups(t, 4, 2)
		if got := gaugeAge(t, restarted.success); got > time.Hour {
			t.Errorf("after a restart, the last success is %v old", got)
		}
	})
}

// leaderlessNode is a node that finds no leaders.
type leaderlessNode struct{ Node }

func (leaderlessNode) Topology() *catalog.Topology {
	return &catalog.Topology{Nodes: []catalog.Node{{State: catalog.Active}}}
}

func (leaderlessNode) CallLeader(context.Context, uint32, string, []byte, bool) ([]byte, error) {
	return nil, errors.New("no leader")
}

func (leaderlessNode) Broadcast(context.Context, string, []byte) bool { return true }

func TestStalledClientsDoNotBlockScheduledBackup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &service{node: leaderlessNode{}, running: make(chan struct{})} // no concurrency slots for clients
		if err := s.copy(t.Context(), &pb.BackupRequest{}, nil); err == nil || !strings.Contains(err.Error(), "no leader") {
			t.Errorf("got %v, want the error of an attempt to find the leaders", err)
		}
	})
}

func TestFailedBackupIsReportedAndRetried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := &hourlyCluster{id: "c", dir: t.TempDir(), keep: 2}
		c.failing.Store(true)
		time.AfterFunc(3*time.Minute, func() { c.failing.Store(false) })

		j := c.run(t, 1, 10*time.Minute)
		c.wantBackups(t, 2, 1)
		if failure, success := gaugeAge(t, j.failure), gaugeAge(t, j.success); failure > time.Hour || success >= failure {
			t.Errorf("the last failure is %v old and the last success %v, want a failure and then a success", failure, success)
		}
	})
}

func TestScheduleDoesNotPruneBackupsOfOtherCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		lost := &hourlyCluster{id: "lost", dir: t.TempDir(), keep: 2}
		lost.run(t, 1, 90*time.Minute)
		j := (&hourlyCluster{id: "new", dir: lost.dir, keep: 1}).run(t, 1, 3*time.Minute)

		lost.wantBackups(t, 2, 2)
		if failure, success := gaugeAge(t, j.failure), gaugeAge(t, j.success); failure > time.Hour || success < 24*time.Hour {
			t.Errorf("the last failure is %v old and the last success %v, want only a failure", failure, success)
		}
	})
}

func TestBackupsThatOutliveTheirObjectsAreReported(t *testing.T) {
	const day = 24 * time.Hour
	for name, test := range map[string]struct {
		every  time.Duration
		keep   format.Retention
		bucket blobs.Flags
		want   string
	}{
		"the defaults":       {time.Hour, format.Retention{Last: 24, Daily: 7}, blobs.Flags{Bucket: "s3://b", Keep: 7 * day}, ""},
		"no bucket":          {time.Hour, format.Retention{Daily: 30}, blobs.Flags{Keep: 7 * day}, ""},
		"many daily backups": {time.Hour, format.Retention{Daily: 30}, blobs.Flags{Bucket: "s3://b", Keep: 7 * day}, "--bucket-keep 720h"},
		"rare backups":       {day, format.Retention{Last: 24}, blobs.Flags{Bucket: "s3://b", Keep: 7 * day}, "--bucket-keep 576h"},
	} {
		j := newJob(Schedule{Interval: test.every, Keep: test.keep}, slog.New(slog.DiscardHandler), nil, nil)
		j.checkRetention(&test.bucket)

		got := j.healthIssues()
		if (len(got) > 0) != (test.want != "") || !strings.Contains(fmt.Sprint(got), test.want) {
			t.Errorf("%s: got the health issues %v, want %q", name, got, test.want)
		}
	}
}
