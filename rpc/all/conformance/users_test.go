package conformance

import (
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/users"
	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// notUserIDs lists the request fields of types without user data that have a pseudonym in the audit log, or a name like
// that of a user id. docs/users.md says what an erasure does not cover.
var notUserIDs = map[access.Area][]protoreflect.Name{
	"limits":   {"client_id", "client_ids"},
	"flags":    {"owner"}, // the team that maintains a flag
	"queues":   {"workflow_id"},
	"counters": {"key", "keys", "prefix"},
	"kv":       {"key"},
}

// purgeDelays has the documented time for which rows of a type may still contain the id of an erased user.
var purgeDelays = map[access.Area]time.Duration{
	"notifications": 31 * 24 * time.Hour, // the recipient lists of jobs
	"activity":      25 * time.Hour,      // the identities.parquet of an earlier export
}

var (
	// userField matches the names of request fields that hold user ids.
	userField = regexp.MustCompile(`^(user|user_ids?|user_list|owner|readers)$`)
	// sampleUser matches the users of the samples, with or without the tenant's prefix.
	sampleUser = regexp.MustCompile(`(shop/)?\b(ann|bob)\b`)
	// removesData matches the operations that would leave the erasure less to do.
	removesData = regexp.MustCompile(`^(Delete|Drop|Erase)`)
	// secretInExport matches tokens and keys, password hashes, and fields that are named like secrets.
	secretInExport = regexp.MustCompile(`hf[a-z]_|\|\a\$|token-1|"\w*(token|secret|hash|password|private)":\s*("[^"]|\{)`)
)

// userMarker makes the ids of users so distinctive that no row contains them by accident.
const userMarker = "-7f3a9c"

func TestUserData(t *testing.T) {
	for _, typ := range all.Types.DataTypes() {
		t.Run(string(typ.Area), func(t *testing.T) {
			t.Parallel()
			subject{typ, readSamples(t, typ.Area)}.withCluster(t, func(r *run) {
				if checkUserDataDeclaration(r); typ.NoUserData == "" && !r.t.Failed() {
					checkErasure(r)
				}
			})
		})
	}
}

// checkUserDataDeclaration checks that a type declares its user data, or else has no request that names a user.
func checkUserDataDeclaration(r *run) {
	declared := r.Conn.ServiceOf(r.typ.Area).UserData
	if (declared == nil) == (r.typ.NoUserData == "") {
		r.t.Fatal("set either Service.UserData or Type.NoUserData")
	}
	if declared != nil {
		if len(declared.Kinds) == 0 || declared.Erase == nil {
			r.t.Error("Service.UserData needs Kinds and Erase")
		}
		return
	}

	seen := make(map[protoreflect.FullName]bool)
	var visit func(protoreflect.MessageDescriptor)
	visit = func(m protoreflect.MessageDescriptor) {
		if m == nil || seen[m.FullName()] {
			return
		}
		seen[m.FullName()] = true

		for i := range m.Fields().Len() {
			f := m.Fields().Get(i)
			mark := proto.GetExtension(f.Options(), options.E_Audit)
			isPersonal := mark == options.AuditMark_PSEUDONYM || mark == options.AuditMark_PSEUDONYM_TARGET || userField.MatchString(string(f.Name()))
			if isPersonal && !slices.Contains(notUserIDs[r.typ.Area], f.Name()) {
				r.t.Errorf("%s seems to identify a user, but the type has NoUserData: set Service.UserData instead", f.FullName())
			}
			visit(f.Message())
		}
	}

	for _, op := range r.ops {
		if method := methodOf(op); method != nil {
			visit(method.Input())
		}
	}
}

// storeUsers sends the samples that do not remove data, with marked user ids, and returns those ids.
func (r *run) storeUsers() (ids []string) {
	mark := func(text string) string { return sampleUser.ReplaceAllString(text, "${0}"+userMarker) }
	r.each(r.samples, func(original *sample) {
		if removesData.MatchString(original.op) {
			return
		}

		for _, id := range sampleUser.FindAllString(original.op+original.request, -1) {
			ids = append(ids, id+userMarker)
		}

		// A response may differ from the sample's, because the skipped samples have left their data.
		s := *original
		s.op = mark(s.op)
		s.request = mark(s.request)
		s.want = mark(s.want)
		r.matchesSample(&s, r.send(call{sample: &s, principal: r.root}))
	})

	slices.Sort(ids)
	return slices.Compact(ids)
}

// checkErasure checks that the users of the samples are counted and exported, and that erasing them leaves no row with their ids.
func checkErasure(r *run) {
	ids := r.storeUsers()

	total := 0
	for _, id := range ids {
		total += r.exportedRecords(id)
	}
	if total == 0 {
		r.t.Fatalf("no records of the users %q were found: the samples must store data for ann or bob", ids)
	}

	for _, id := range ids {
		req := &pb.EraseUserRequest{UserId: id, Types: []string{string(r.typ.Area)}}
		r.DiskFull.Store(true) // an erasure must not need free space
		_, err := pb.NewUsersClient(r.Conn).EraseUser(access.With(r.t.Context(), r.root), req)
		r.DiskFull.Store(false)
		if err != nil {
			r.t.Fatalf("erase %s: %v", id, err)
		}

		if n := r.exportedRecords(id); n != 0 {
			r.t.Errorf("%s has %d records after the erasure, want 0", id, n)
		}
	}

	// Let the leader jobs work, and then skip the delay.
	time.Sleep(time.Minute)
	r.checkRows("after the erasure")
	for _, shard := range r.shards() {
		shard.SweepUntil(servetest.Now() + fsm.Time(purgeDelays[r.typ.Area].Milliseconds()))
	}

	for key, value := range r.rows() {
		if strings.Contains(key+value, userMarker) {
			r.t.Errorf("a row still contains an erased user's id: %q = %.300q", key, value)
		}
	}
}

// exportedRecords returns the number of a user's records. It checks that the count and the export agree, and that the export has
// no secrets.
func (r *run) exportedRecords(id string) (n int) {
	ctx := access.With(r.t.Context(), r.root)
	api := pb.NewUsersClient(r.Conn)
	types := []string{string(r.typ.Area)}

	for req := (&pb.ExportUserRequest{UserId: id, Types: types}); ; {
		page, err := api.ExportUser(ctx, req)
		if err != nil {
			r.t.Fatalf("export %s: %v", id, err)
		}

		for _, record := range page.Records {
			if text := replyOf(record, nil).json; secretInExport.MatchString(text) {
				r.t.Errorf("the export of %s has a secret: %s", id, text)
			}
		}

		n += len(page.Records)
		if req.PageToken = page.NextPageToken; req.PageToken == "" {
			break
		}
	}

	summary, err := api.GetUser(ctx, &pb.GetUserRequest{UserId: id, Types: types})
	if err != nil || int(summary.Types[0].Records) != n {
		r.t.Fatalf("GetUser of %s returned %v, %v; want the %d records of the export", id, summary, err, n)
	}
	return n
}
