package audit

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
)

func writeRecord(t *testing.T, s *messagetest.Shard, r *pb.AuditRecord) uint64 {
	t.Helper()
	written, err := messagetest.Do[pb.LogWritten](s, OpWrite, &pb.LogWrite{Records: []*pb.AuditRecord{r}})
	if err != nil {
		t.Fatal(err)
	}
	return written.LastId
}

func listRecords(t *testing.T, s *messagetest.Shard, outcome string) []*pb.AuditRecord {
	t.Helper()
	page, err := messagetest.Do[pb.ListRecordsResponse](s, OpList, &pb.ListRecordsRequest{Outcome: outcome, PageSize: 100})
	if err != nil {
		t.Fatal(err)
	}
	return page.Records
}

func TestFloodEvictsOnlyFromOwnPartition(t *testing.T) {
	s := messagetest.New(t, Type())
	large := strings.Repeat("x", 200<<10)
	writeRecord(t, s, &pb.AuditRecord{Kind: Config, Outcome: "OK"})

	var last uint64
	for range 7 {
		writeRecord(t, s, &pb.AuditRecord{Kind: Denial, Outcome: "PERMISSION_DENIED", Request: large})
		last = writeRecord(t, s, &pb.AuditRecord{Kind: Config, Outcome: Started, Request: large})
		writeRecord(t, s, &pb.AuditRecord{Id: last, Kind: Config, Outcome: "INVALID", Request: large})
	}

	for outcome, want := range map[string]int{"OK": 1, "PERMISSION_DENIED": 5, "INVALID": 5, Started: 0} {
		if got := len(listRecords(t, s, outcome)); got != want {
			t.Errorf("%s: got %d records, want %d", outcome, got, want)
		}
	}

	if got := listRecords(t, s, "")[0].Id; got != last {
		t.Errorf("the newest record is %d, want %d", got, last)
	}
}

func TestFloodSparesOtherPrincipalsAndRecordsEviction(t *testing.T) {
	s := messagetest.New(t, Type())
	deny := func(principal, outcome string) {
		id := writeRecord(t, s, &pb.AuditRecord{Kind: Denial, Principal: principal, Outcome: outcome, Request: strings.Repeat("x", 100<<10)})
		if got := listRecords(t, s, outcome)[0].Id; got != id {
			t.Fatalf("the write returned the id %d, want %d", id, got)
		}
	}

	for i := range 30 {
		if i%10 == 0 {
			deny("key:ann", "rare")
		}
		deny("key:eve", "flood")
	}

	if rare, flood := len(listRecords(t, s, "rare")), len(listRecords(t, s, "flood")); rare != 3 || flood != 7 {
		t.Errorf("got %d records of ann and %d of eve, want 3 and 7", rare, flood)
	}

	page, err := messagetest.Do[pb.ListRecordsResponse](s, OpList, &pb.ListRecordsRequest{Kind: Eviction, PageSize: 100})
	if got := page.GetRecords(); len(got) != 1 || got[0].Principal != "key:eve" || got[0].Target != Denial {
		t.Errorf("got %v, %v, want one eviction of eve's denials", got, err)
	}

	s.Now += (defaultDays + 1) * dayMillis
	if s.Sweep(); s.Rows() != 1 {
		t.Errorf("got %d rows after the retention period, want only the head row", s.Rows())
	}
}

func TestFinalOutcomeCannotBeReplaced(t *testing.T) {
	s := messagetest.New(t, Type())
	id := writeRecord(t, s, &pb.AuditRecord{Kind: Config, Outcome: "OK"})
	writeRecord(t, s, &pb.AuditRecord{Id: id, Kind: Config, Outcome: "INVALID"})
	if got := listRecords(t, s, ""); len(got) != 1 || got[0].Outcome != "OK" {
		t.Errorf("got %v, want the first outcome", got)
	}
}

func TestRetentionAppliesToExistingRecords(t *testing.T) {
	s := messagetest.New(t, Type())
	writeRecord(t, s, &pb.AuditRecord{Kind: Config})
	rowsWithOneRecord := s.Rows()
	s.Now += 8 * dayMillis
	s.Sweep()

	recent := writeRecord(t, s, &pb.AuditRecord{Kind: Config})
	if _, err := messagetest.Do[pb.Retention](s, OpSetRetention, &pb.SetRetentionRequest{Days: 7}); err != nil {
		t.Fatal(err)
	}

	if got := listRecords(t, s, ""); len(got) != 1 || got[0].Id != recent {
		t.Errorf("got %v, want only record %d", got, recent)
	}

	s.Now += 2 * sweepIntervalMillis
	if s.Sweep(); s.Rows() != rowsWithOneRecord {
		t.Errorf("got %d rows, want %d", s.Rows(), rowsWithOneRecord)
	}
}

func TestEncodingsDoNotChange(t *testing.T) {
	messagetest.Golden(t, "write", &pb.LogWrite{Records: []*pb.AuditRecord{{
		Id: 1, At: &timestamppb.Timestamp{Seconds: 2}, Kind: Config, Principal: "key:a", Person: "ann", Address: "b", Area: "flags",
		Operation: "Put", Target: "c", Request: "{}", Outcome: Started, Incomplete: true, Count: 3, ApprovalId: 4, ApprovedBy: "bob",
		Differences: []*pb.AuditDifference{{Target: "d", Path: "/e", Before: "5", After: "6"}},
	}}})

	messagetest.Golden(t, "share", &pb.LogShare{Bytes: 1, FirstId: 2, NextNotice: 3})
	messagetest.Golden(t, "head", &pb.LogHead{LastId: 1, SweepScheduled: true, Retention: &pb.Retention{
		Days: 2, Partitions: []*pb.Partition{{Kind: rejectedKind, Area: "flags", Records: 3, Bytes: 4, MaxBytes: 5, Evicted: 6, FirstId: 7}},
	}})
}
