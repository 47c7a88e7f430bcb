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
	"github.com/holdfastdb/holdfast/fsm"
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
	maxTags, maxReaders     = 32, 100
	maxLabel                = 64 // maximum bytes in a tag or a search word
	hourSeconds, daySeconds = 3600, 24 * 3600
	// maxTicketSeconds limits the lifetime of a ticket, and of a share that its holder creates.
	maxTicketSeconds = 7 * daySeconds
)

// fileStep returns a serve.Step that executes op and responds with the resulting file's FileInfo. A serve.Step is a call to a shard,
// not a processing step.
func (s *service) fileStep(op uint8, req proto.Message, ref *state.Ref) serve.Step {
	return store.Step(op, req, func(f *state.File) proto.Message { return s.show(f, ref.User) })
}

func deletionResponse(*state.Empty) proto.Message { return &pb.FileDeletion{} }

func (s *service) planGet(req *pb.FileRequest, who serve.RequestIdentity) (serve.Step, error) {
	ref, err := refTo(req.FileId, who.Principal, serve.Read)
	if err != nil {
		return serve.Step{}, err
	}
	return s.fileStep(machine.OpFile, ref, ref), nil
}

func planDelete(req *pb.FileRequest, who serve.RequestIdentity) (serve.Step, error) {
	ref, err := refTo(req.FileId, who.Principal, serve.Write)
	if err != nil {
		return serve.Step{}, err
	}
	return store.Step(machine.OpDelete, ref, deletionResponse), nil
}

func checkLabel(field, label string) error { return check.Name(field, label, maxLabel) }

// checkNames validates a list of at most maxCount names with checkName, and returns it sorted and deduplicated.
func checkNames(c *check.Fields, what string, list []string, maxCount int, checkName func(field, name string) error) []string {
	c.AtMost(what, len(list), maxCount, "entries")
	for _, name := range list {
		c.Add(checkName("an entry of "+what, name))
	}
	return slices.Compact(slices.Sorted(slices.Values(list)))
}

func (s *service) planUpdate(req *pb.UpdateFileRequest, who serve.RequestIdentity) (serve.Step, error) {
	ref, err := refTo(req.FileId, who.Principal, serve.Write)
	if err != nil {
		return serve.Step{}, err
	}

	var c check.Fields
	c.Add(store.CheckName(req.GetName()))

	update := &state.Update{Ref: ref, AdminOf: tenant.Of(who.Principal, serve.Admin, Area).Patterns(), Changes: &state.File{
		Name: req.GetName(), Metadata: store.ParseMetadata(&c, req.Metadata),
		Tags: checkNames(&c, "tags", req.Tags, maxTags, checkLabel), Readers: checkNames(&c, "readers", req.Readers, maxReaders, check.UserID),
		ExpiresAt: c.TimeCeil("expires_at", req.ExpiresAt), RetainUntil: c.TimeCeil("retain_until", req.RetainUntil),
	}}

	update.Fields = changedFields(&c, req)
	if ref.User != "" && slices.Contains(update.Fields, machine.FieldRetainUntil) {
		c.Add(serve.Errorf(serve.PermissionDenied, "a ticket cannot change retain_until"))
	}
	if slices.Contains(update.Fields, machine.FieldServedType) {
		update.Changes.ServedType = parseServedType(&c, "served_type", req.GetServedType())
		c.Add(s.checkMaySetServedType(ref))
	}
	if c.Err != nil {
		return serve.Step{}, c.Err
	}
	return s.fileStep(machine.OpUpdate, update, ref), nil
}

// changedFields returns the fields that an update sets or clears.
func changedFields(c *check.Fields, req *pb.UpdateFileRequest) (fields []string) {
	isSet := map[string]bool{
		machine.FieldName: req.Name != nil, machine.FieldTags: len(req.Tags) > 0, machine.FieldMetadata: len(req.Metadata) > 0,
		machine.FieldReaders: len(req.Readers) > 0, machine.FieldExpiresAt: req.ExpiresAt != nil, machine.FieldRetainUntil: req.RetainUntil != nil,
		machine.FieldServedType: req.ServedType != nil,
	}

	for _, field := range req.Clear {
		if set, known := isSet[field]; set || !known {
			c.Failf("clear has %.64q, which is no field of a file or is also set", field)
		}
	}

	for field, set := range isSet {
		if set || slices.Contains(req.Clear, field) {
			fields = append(fields, field)
		}
	}

	if len(fields) == 0 {
		c.Failf("the request changes nothing: give a field, or null to remove one")
	}

	slices.Sort(fields)
	return fields
}

func (s *service) planShare(req *pb.CreateFileShareRequest, who serve.RequestIdentity) (serve.Step, error) {
	ref, err := refTo(req.FileId, who.Principal, serve.Write)
	if err != nil {
		return serve.Step{}, err
	}

	// A leaked ticket must not turn into permanent access.
	maxSeconds := float64(check.MaxDurationSeconds)
	if ref.User != "" {
		maxSeconds = maxTicketSeconds
	}

	var c check.Fields
	add := &state.AddShare{Ref: ref, Share: make([]byte, secret.ShareIDSize), MaxDownloads: req.MaxDownloads}
	add.Lifetime = c.Millis("expires_in", cmp.Or(req.ExpiresIn, daySeconds), 1, maxSeconds)
	_, _ = rand.Read(add.Share) // never fails

	return store.Step(machine.OpAddShare, add, func(share *state.Share) proto.Message {
		shown := showShare(share)
		shown.Url = s.signer.ShareURL(ref.File, share.Id)
		return shown
	}), c.Err
}

func planDeleteShare(req *pb.FileShareRequest, who serve.RequestIdentity) (serve.Step, error) {
	ref, err := refTo(req.FileId, who.Principal, serve.Write)
	if err != nil {
		return serve.Step{}, err
	}

	share, err := hex.DecodeString(req.ShareId)
	if err != nil || len(share) != secret.ShareIDSize {
		return serve.Step{}, serve.Invalidf("share_id must be 16 hexadecimal digits")
	}
	return store.Step(machine.OpDropShare, &state.ShareRef{Ref: ref, Share: share}, deletionResponse), nil
}

func (s *service) planReport(req *pb.FileStepReport, who serve.RequestIdentity) (serve.Step, error) {
	ref, err := refTo(req.FileId, who.Principal, serve.Admin)
	if err != nil {
		return serve.Step{}, err
	}

	var c check.Fields
	c.Add(space.CheckLabel("name", req.Name))
	step := &state.Step{Name: req.Name, State: req.State, Run: req.Run, Reason: c.Text("reason", req.Reason), Metadata: store.ParseMetadata(&c, req.Metadata)}

	report := &state.Report{Ref: ref, Step: step, Sha256: store.ParseDigest(&c, req.Sha256)}
	for _, word := range checkNames(&c, "words", req.Words, pb.MaxWords, checkLabel) {
		report.Words = append(report.Words, strings.ToLower(word))
	}

	// A scan reports its verdict in place of a state. The verdict is stored separately, and the step's own state becomes done.
	states := []string{pb.Done, pb.Skipped, pb.Failed, pb.Rejected}
	switch req.Name {
	case pb.Scan:
		states = []string{pb.Clean, pb.Infected, pb.Unscanned}
		step.State = pb.Done
		report.Scan = req.State
	case pb.Digest:
		states = []string{pb.Done, pb.Skipped, pb.Failed}
	}

	if !slices.Contains(states, req.State) {
		c.Failf("state %.64q: for this step, use %s", req.State, serve.JoinWords(states, "or"))
	}
	if needsDigest := req.Name == pb.Digest && req.State == pb.Done; needsDigest != (req.Sha256 != "") {
		c.Failf("sha256 is required if the step digest is done, and not allowed otherwise")
	}
	if c.Err != nil {
		return serve.Step{}, c.Err
	}

	// An older node would go on serving a rejected file, and would not store the run.
	if (req.State == pb.Rejected || req.Run > 0) && !serve.AllHaveLevel(s.node, machine.ReviewLevel) {
		return serve.Step{}, fsm.ErrTooNew
	}
	return s.fileStep(machine.OpReport, report, ref), nil
}

func (s *service) createTicket(ctx context.Context, req *pb.FileTicketRequest) (*pb.FileTicket, error) {
	var c check.Fields
	c.Add(check.UserID("user_id", req.UserId))
	lifetime := c.Millis("expires_in", cmp.Or(req.ExpiresIn, hourSeconds), 1, maxTicketSeconds)
	c.Between("max_bytes", float64(req.MaxBytes), 0, 1<<60)

	_, err := s.spaces.Find(ctx, req.Space)
	if err := cmp.Or(c.Err, err); err != nil {
		return nil, err
	}

	// Ticket expiry has a resolution of seconds. Round up, so that a ticket never expires early.
	expires := serve.Now(s.node).Add(time.Duration(lifetime)*time.Millisecond + time.Second - 1).Truncate(time.Second)
	ticket, err := s.spaces.Ticket(ctx, req.Space, secret.Holder{User: req.UserId, MaxBytes: req.MaxBytes, ReadOnly: req.ReadOnly}, expires)
	return &pb.FileTicket{Ticket: ticket, ExpiresAt: timestamppb.New(expires), ReadOnly: req.ReadOnly}, err
}
