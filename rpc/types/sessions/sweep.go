package sessions

import (
	"context"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

// This file implements RevokeMatching, which scans all sessions shard by shard. Each call processes a batch and returns a cursor
// for the next call, so a sweep can be interrupted at any time and puts little load on the shards.

// cursor is the position of a scan over all shards. The field after holds the last session key scanned. If it is zero, the scan resumes
// at the shard that starts at slot. A cursor stays valid when shards split.
type cursor struct {
	slot  uint32
	after sessions.Key
}

func (c cursor) String() string {
	b := binary.BigEndian.AppendUint32(nil, c.slot)
	return base64.RawURLEncoding.EncodeToString(c.after.Append(b))
}

func parseCursor(text string) (c cursor, err error) {
	if text == "" {
		return c, nil
	}

	b, err := base64.RawURLEncoding.Strict().DecodeString(text)
	if err != nil || len(b) != 4+sessions.KeyBytes || binary.BigEndian.Uint32(b) >= slotCount {
		return c, serve.Invalidf("next is not from an earlier response")
	}
	return cursor{binary.BigEndian.Uint32(b), sessions.DecodeKey(b[4:])}, nil
}

const slotCount = 1 << 16

// filter selects sessions for a sweep or a search.
type filter struct {
	kind    sessions.Kind // 0 means any
	device  string
	before  fsm.Time // 0 means any
	ipRange netip.Prefix

	// Only searches have these conditions.
	createdSince             fsm.Time
	service                  string
	suspicious, impersonated bool
}

func parseFilter(req *pb.RevokeMatchingRequest) (*filter, error) {
	f := &filter{device: strings.ToLower(req.Device)}
	if req.Type != "" {
		if f.kind = kindNamed(req.Type); f.kind == 0 {
			return nil, errKindName(req.Type)
		}
	}

	if req.CreatedBefore != nil {
		if err := req.CreatedBefore.CheckValid(); err != nil {
			return nil, serve.Invalidf("created_before: %v", err)
		}
		f.before = fsm.Time(max(req.CreatedBefore.AsTime().UnixMilli(), 1)) // 0 would match all sessions
	}

	if req.IpRange != "" {
		prefix, ok := check.ParseNetwork(req.IpRange)
		if !ok || strings.Contains(req.IpRange, "%") { // the address of a session has no zone
			return nil, serve.Invalidf("ip_range %.64q is neither an address nor a prefix such as 192.0.2.0/24", req.IpRange)
		}
		f.ipRange = prefix
	}

	return f, nil
}

func (f *filter) matches(i *sessions.Info, profile *pb.SessionProfile, device, loginDevice *structpb.Struct) bool {
	if (f.kind != 0 && i.Kind != f.kind) || (f.before != 0 && i.Created >= f.before) {
		return false
	}
	if i.Created < f.createdSince || (f.suspicious && !i.Flagged && !i.StepUp) {
		return false
	}
	if (f.service != "" && profile.Service != f.service) || (f.impersonated && profile.Impersonator == "") {
		return false
	}

	inRange := func(ip string) bool {
		a, _ := parseIP(ip) // an empty ip yields the zero Addr, which no prefix contains
		return f.ipRange.Contains(a)
	}
	if f.ipRange.IsValid() && !inRange(profile.Ip) && !inRange(profile.OtherIp) && !inRange(profile.LoginIp) {
		return false
	}
	return f.device == "" || containsText(structpb.NewStructValue(device), f.device) || containsText(structpb.NewStructValue(loginDevice), f.device)
}

// containsText reports whether the text occurs in v or in a nested value. It ignores case; text must be lower case.
func containsText(v *structpb.Value, text string) bool {
	switch v := v.GetKind().(type) {
	case *structpb.Value_StringValue:
		return strings.Contains(strings.ToLower(v.StringValue), text)
	case *structpb.Value_StructValue:
		for _, elem := range v.StructValue.GetFields() {
			if containsText(elem, text) {
				return true
			}
		}
	case *structpb.Value_ListValue:
		return slices.ContainsFunc(v.ListValue.GetValues(), func(elem *structpb.Value) bool { return containsText(elem, text) })
	}

	return false
}

const (
	scanPageSize = 500 // sessions per shard query
	// maxScanTime is how long one RevokeMatching or Search call keeps scanning.
	maxScanTime = 2 * time.Second
)

// RevokeMatching implements the service.
func (s *service) RevokeMatching(ctx context.Context, req *pb.RevokeMatchingRequest) (*pb.RevokeMatchingResponse, error) {
	if req.Type == "" && req.Device == "" && req.CreatedBefore == nil && req.IpRange == "" {
		return nil, serve.Invalidf("at least one condition is required: type, device, created_before or ip_range")
	}

	f, err := parseFilter(req)
	if err != nil {
		return nil, err
	}

	pos, err := parseCursor(req.Next)
	if err != nil {
		return nil, err
	}

	resp := &pb.RevokeMatchingResponse{}
	budget := scanBudget(ctx)
	for begin, first := time.Now(), true; first || time.Since(begin) < budget; first = false {
		more, err := s.sweepPage(ctx, f, &pos, req.DryRun, resp)
		if err != nil {
			return nil, err
		}

		if !more {
			resp.Percent = 100
			return resp, nil
		}
	}

	resp.Next = pos.String()
	resp.Percent = 100 * float64(pos.slot) / slotCount
	if pos.after != (sessions.Key{}) {
		resp.Percent = 100 * float64(pos.after.User.Slot()) / slotCount
	}
	return resp, nil
}

// sweepPage processes a page of sessions and advances the cursor. It returns false when all sessions are processed.
func (s *service) sweepPage(ctx context.Context, f *filter, pos *cursor, dryRun bool, resp *pb.RevokeMatchingResponse) (bool, error) {
	page, err := s.scanPage(ctx, pos)
	if err != nil {
		return false, err
	}

	var matches []sessions.Key
	for i := range page.List {
		resp.Scanned++
		if ok, err := s.matchesFilter(f, &page.List[i]); err != nil {
			resp.Unreadable++
		} else if ok {
			matches = append(matches, page.List[i].Session)
		}
	}

	n := uint32(len(matches))
	if !dryRun {
		n, err = s.revokeAll(ctx, matches)
	}

	resp.Revoked += n
	return pos.slot < slotCount, err
}

// revokeAll revokes the listed sessions, which may span shards, and returns how many of them were live.
func (s *service) revokeAll(ctx context.Context, list []sessions.Key) (uint32, error) {
	var revoked atomic.Uint32
	err := serve.BySlot(ctx, s.node, list, sessions.Key.Slot, func(ctx context.Context, _ uint32, part []sessions.Key) error {
		revoke := call(sessions.OpRevoke, &sessions.RevokeRequest{Reason: sessions.Revoked, Sessions: part})
		n, err := decode[sessions.Count](s.do(ctx, part[0].Slot(), revoke))
		if err == nil {
			revoked.Add(n.N)
		}
		return err
	})
	return revoked.Load(), err
}

// scanBudget returns how long a call may scan.
func scanBudget(ctx context.Context) time.Duration {
	budget := maxScanTime
	if end, ok := ctx.Deadline(); ok {
		budget = min(budget, time.Until(end)/2) // so that the client gets the response before its deadline
	}
	return budget
}

// matchesFilter reports whether a session matches f. It fails if f needs data that cannot be decrypted.
func (s *service) matchesFilter(f *filter, i *sessions.Info) (bool, error) {
	if i.Session.User == internalUser {
		return false, nil
	}

	profile := &pb.SessionProfile{}
	device := &structpb.Struct{}
	loginDevice := &structpb.Struct{}

	if f.device != "" || f.ipRange.IsValid() || f.service != "" || f.impersonated {
		if err := s.decryptInto(i.Profile, i.Session.User, profilePart, profile); err != nil {
			return false, err
		}
		if err := errors.Join(proto.Unmarshal(profile.Device, device), proto.Unmarshal(profile.LoginDevice, loginDevice)); err != nil {
			return false, err
		}
	}
	return f.matches(i, profile, device, loginDevice), nil
}

// scanPage returns the next page of sessions, and moves the cursor past them.
func (s *service) scanPage(ctx context.Context, pos *cursor) (*sessions.InfoPage, error) {
	slot := max(uint16(pos.slot), pos.after.Slot())
	scan := call(sessions.OpScan, &sessions.ScanRequest{After: pos.after, Limit: scanPageSize})
	resp, covered, err := serve.QueryShardAt(ctx, s.node, slot, scan)
	page, err := decode[sessions.InfoPage](resp, err)
	if err != nil {
		return nil, err
	}

	if page.More {
		pos.after = page.Next
	} else {
		*pos = cursor{slot: uint32(covered.Last) + 1}
	}
	return page, nil
}
