package files

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/files/secret"
	"github.com/holdfastdb/holdfast/rpc/types/files/space"
	"github.com/holdfastdb/holdfast/rpc/types/files/store"
)

const (
	maxTags, maxReaders = 32, 100
	maxLabel            = 64 // bytes of a tag or a word
	hour, day           = 3600, 24 * 3600
)

// fileStep returns a serve.Step that responds with the description of the resulting file.
func (s *service) fileStep(op uint8, q proto.Message, ref *state.Ref) serve.Step {
	return store.Step(op, q, func(f *state.File) proto.Message { return s.show(f, ref.User) })
}

func deleted(*state.Empty) proto.Message { return &pb.FileDeletion{} }

func (s *service) planGet(q *pb.FileRequest, who serve.Who) (serve.Step, error) {
	ref, err := refTo(q.FileId, who.Principal, serve.Read)
	if err != nil {
		return serve.Step{}, err
	}
	return s.fileStep(machine.OpFile, ref, ref), nil
}

func planDelete(q *pb.FileRequest, who serve.Who) (serve.Step, error) {
	ref, err := refTo(q.FileId, who.Principal, serve.Write)
	if err != nil {
		return serve.Step{}, err
	}
	return store.Step(machine.OpDelete, ref, deleted), nil
}

// names validates a list of at most maxCount names of up to maxSize bytes, and returns it sorted and deduplicated.
func names(c *check.Fields, what string, list []string, most, size int) []string {
	c.AtMost(what, len(list), most, "entries")
	for _, name := range list {
		c.Add(check.Name("an entry of "+what, name, size))
	}
	return slices.Compact(slices.Sorted(slices.Values(list)))
}

func (s *service) planUpdate(q *pb.UpdateFileRequest, who serve.Who) (serve.Step, error) {
	ref, err := refTo(q.FileId, who.Principal, serve.Write)
	if err != nil {
		return serve.Step{}, err
	}

	var c check.Fields
	c.Add(store.CheckName(q.GetName()))

	update := &state.Update{Ref: ref, AdminOf: tenant.Of(who.Principal, serve.Admin, Area).Patterns(), Changes: &state.File{
		Name: q.GetName(), Metadata: store.Entries(&c, q.Metadata),
		Tags: names(&c, "tags", q.Tags, maxTags, maxLabel), Readers: names(&c, "readers", q.Readers, maxReaders, store.MaxUser),
		ExpiresAt: c.TimeUp("expires_at", q.ExpiresAt), RetainUntil: c.TimeUp("retain_until", q.RetainUntil),
	}}

	update.Fields = changedFields(&c, q)
	if ref.User != "" && slices.Contains(update.Fields, machine.FieldRetainUntil) {
		c.Add(serve.Errorf(serve.PermissionDenied, "a ticket cannot change retain_until"))
	}
	if c.Err != nil {
		return serve.Step{}, c.Err
	}
	return s.fileStep(machine.OpUpdate, update, ref), nil
}

// changedFields returns the fields that an update sets or clears.
func changedFields(c *check.Fields, q *pb.UpdateFileRequest) (fields []string) {
	isSet := map[string]bool{
		machine.FieldName: q.Name != nil, machine.FieldTags: len(q.Tags) > 0, machine.FieldMetadata: len(q.Metadata) > 0,
		machine.FieldReaders: len(q.Readers) > 0, machine.FieldExpiresAt: q.ExpiresAt != nil, machine.FieldRetainUntil: q.RetainUntil != nil,
	}

	for _, field := range q.Clear {
		if set, known := isSet[field]; set || !known {
			c.Failf("clear has %.64q, which is no field of a file or is also set", field)
		}
	}

	for field, set := range isSet {
		if set || slices.Contains(q.Clear, field) {
			fields = append(fields, field)
		}
	}

	if len(fields) == 0 {
		c.Failf("the request changes nothing: give a field, or null to remove one")
	}

	slices.Sort(fields)
	return fields
}

func (s *service) planShare(q *pb.CreateFileShareRequest, who serve.Who) (serve.Step, error) {
	ref, err := refTo(q.FileId, who.Principal, serve.Write)
	if err != nil {
		return serve.Step{}, err
	}

	var c check.Fields
	add := &state.AddShare{Ref: ref, Share: make([]byte, secret.ShareIDSize), MaxDownloads: q.MaxDownloads}
	add.Lifetime = c.Millis("expires_in", cmp.Or(q.ExpiresIn, day), 1, check.Century)
	_, _ = rand.Read(add.Share) // never fails

	return store.Step(machine.OpAddShare, add, func(share *state.Share) proto.Message {
		shown := showShare(share)
		shown.Url = s.signer.ShareURL(ref.File, share.Id)
		return shown
	}), c.Err
}

func planDeleteShare(q *pb.FileShareRequest, who serve.Who) (serve.Step, error) {
	ref, err := refTo(q.FileId, who.Principal, serve.Write)
	if err != nil {
		return serve.Step{}, err
	}

	share, err := hex.DecodeString(q.ShareId)
	if err != nil || len(share) != secret.ShareIDSize {
		return serve.Step{}, serve.Invalidf("share_id must be 16 hexadecimal digits")
	}
	return store.Step(machine.OpDropShare, &state.ShareRef{Ref: ref, Share: share}, deleted), nil
}

func (s *service) planReport(q *pb.FileStepReport, who serve.Who) (serve.Step, error) {
	ref, err := refTo(q.FileId, who.Principal, serve.Admin)
	if err != nil {
		return serve.Step{}, err
	}

	var c check.Fields
	c.Add(space.CheckLabel("name", q.Name))
	step := &state.Step{Name: q.Name, State: q.State, Reason: c.Text("reason", q.Reason), Metadata: store.Entries(&c, q.Metadata)}

	report := &state.Report{Ref: ref, Step: step, Sha256: store.Digest(&c, q.Sha256)}
	for _, word := range names(&c, "words", q.Words, pb.MaxWords, maxLabel) {
		report.Words = append(report.Words, strings.ToLower(word))
	}

	states := []string{pb.Done, pb.Skipped, pb.Failed}
	if q.Name == pb.Scan {
		states, step.State, report.Scan = []string{pb.Clean, pb.Infected, pb.Unscanned}, pb.Done, q.State
	}
	if !slices.Contains(states, q.State) {
		c.Failf("state %.64q: for this step, use %s", q.State, serve.Enumerate(states, "or"))
	}
	if needsDigest := q.Name == pb.Digest && q.State == pb.Done; needsDigest != (q.Sha256 != "") {
		c.Failf("sha256 is required if the step digest is done, and not allowed otherwise")
	}
	if c.Err != nil {
		return serve.Step{}, c.Err
	}

	return s.fileStep(machine.OpReport, report, ref), nil
}

func (s *service) createTicket(ctx context.Context, q *pb.FileTicketRequest) (*pb.FileTicket, error) {
	var c check.Fields
	c.Add(check.Name("user_id", q.UserId, store.MaxUser))
	lifetime := c.Millis("expires_in", cmp.Or(q.ExpiresIn, hour), 1, 7*day)
	c.Between("max_bytes", float64(q.MaxBytes), 0, 1<<60)

	_, err := s.spaces.Find(ctx, q.Space)
	if err := cmp.Or(c.Err, err); err != nil {
		return nil, err
	}

	// Ticket expiry has a resolution of seconds. Round up, so that a ticket never expires early.
	expires := time.Now().Add(time.Duration(lifetime)*time.Millisecond + time.Second - 1).Truncate(time.Second)
	ticket := s.spaces.Ticket(q.Space, secret.Holder{User: q.UserId, MaxBytes: q.MaxBytes}, expires)
	return &pb.FileTicket{Ticket: ticket, ExpiresAt: timestamppb.New(expires)}, nil
}
