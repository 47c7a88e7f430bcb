package sessions

import (
	"cmp"
	"context"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// This file handles saved sessions, which are stored for web frameworks that generate their own tokens. The first two bytes of a
// token's hash are the routing slot.

// savedHash validates a token hash from a request and returns it with its slot.
func savedHash(b []byte) (h sessions.Hash, slot uint16, err error) {
	if len(b) != len(h) {
		return h, 0, serve.Invalidf("token_hash has %d bytes, it must have %d", len(b), len(h))
	}
	copy(h[:], b)
	return h, h.Slot(), nil
}

// savedContext returns the encryption context of a saved session.
func savedContext(h *sessions.Hash) []byte { return append(h[:len(h):len(h)], savedPart...) }

func (s *service) planSave(req *pb.SavedSession, _ serve.RequestIdentity) (serve.Step, error) {
	h, slot, err := savedHash(req.TokenHash)
	if err != nil {
		return serve.Step{}, err
	}
	if len(req.Data) > sessions.MaxSaved-256 { // leave room for the encryption overhead
		return serve.Step{}, serve.Invalidf("the session has %d bytes, at most %d are allowed", len(req.Data), sessions.MaxSaved-256)
	}
	if req.ExpiresAtMs <= 0 {
		return serve.Step{}, serve.Invalidf("expires_at_ms is missing")
	}

	cmd := sessions.SaveRequest{Token: h, Until: fsm.Time(req.ExpiresAtMs)}
	if cmd.Ciphertext, err = s.cipher.Encrypt(req.Data, savedContext(&h)); err != nil {
		return serve.Step{}, err
	}
	return serve.Step{Slot: slot, Call: call(sessions.OpSave, &cmd), FastPath: finishSaved}, nil
}

func planDrop(req *pb.SavedSession, _ serve.RequestIdentity) (serve.Step, error) {
	h, slot, err := savedHash(req.TokenHash)
	if err != nil {
		return serve.Step{}, err
	}
	return serve.Step{Slot: slot, Call: call(sessions.OpDrop, &sessions.DropRequest{Token: h}), FastPath: finishSaved}, nil
}

func finishSaved(r serve.StepResult) (proto.Message, error) {
	done, err := decode[sessions.FoundResult](r.Body, r.Err())
	if err != nil {
		return nil, err
	}
	return &pb.SavedSession{Found: done.Found}, nil
}

func (s *service) planFindSaved(req *pb.SavedSession, _ serve.RequestIdentity) (serve.Step, error) {
	h, slot, err := savedHash(req.TokenHash)
	if err != nil {
		return serve.Step{}, err
	}

	return stepTo(slot, call(sessions.OpFindSaved, &sessions.DropRequest{Token: h}), func(found *sessions.Saved) (proto.Message, error) {
		if !found.Found {
			return &pb.SavedSession{}, nil
		}
		return s.savedMessage(found)
	}), nil
}

func (s *service) savedMessage(v *sessions.Saved) (*pb.SavedSession, error) {
	data, err := s.cipher.Decrypt(v.Ciphertext, savedContext(&v.Token))
	if err != nil {
		return nil, err
	}
	return &pb.SavedSession{TokenHash: v.Token[:], ExpiresAtMs: int64(v.Until), Data: data, Found: true}, nil
}

// scanPage is the maximum number of saved sessions in a response.
const scanPage = 500

func (s *service) planScanSaved(req *pb.ScanSavedRequest, w serve.RequestIdentity) (serve.Step, error) {
	cmd := sessions.ScanSavedRequest{Limit: scanPage}
	if len(req.After) > 0 {
		var err error
		if cmd.After, _, err = savedHash(req.After); err != nil {
			return serve.Step{}, err
		}
	}

	if req.EndSlot > slotCount {
		return serve.Step{}, serve.Invalidf("end_slot is %d, the maximum is %d", req.EndSlot, slotCount)
	}

	slots, ok := serve.SlotsOf(s.node, w.Frame.Shard)
	if !ok {
		return serve.Step{}, serve.ErrNoTopology
	}

	end := cmp.Or(req.EndSlot, uint32(slots.Last)+1)
	return serve.Step{SlowPath: func(ctx context.Context, _ serve.StepResult) (proto.Message, error) {
		return s.scanSaved(ctx, &cmd, uint32(max(slots.First, cmd.After.Slot())), end)
	}}, nil
}

// scanSaved returns a page of the saved sessions in the slots [slot, end). end must be a shard boundary.
func (s *service) scanSaved(ctx context.Context, req *sessions.ScanSavedRequest, slot, end uint32) (*pb.ScanSavedResponse, error) {
	var list sessions.SavedList
	for slot < end && len(list.List) == 0 && !list.More {
		resp, covered, err := serve.QueryShardAt(ctx, s.node, uint16(slot), call(sessions.OpScanSaved, req))
		if err != nil {
			return nil, err
		}

		if err := list.Decode(resp); err != nil {
			return nil, err
		}
		slot = uint32(covered.Last) + 1
	}

	m := &pb.ScanSavedResponse{}
	for i := range list.List {
		one, err := s.savedMessage(&list.List[i])
		if err != nil {
			return nil, err
		}
		m.Sessions = append(m.Sessions, one)
	}

	if list.More || slot < end {
		m.Next = list.Next[:]
	}
	return m, nil
}
