package sessions

import (
	"slices"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestEveryOperationReportsItsHashSlots(t *testing.T) {
	user := NewUserKey(7, "ann")
	other := Key{User: NewUserKey(3, "bob")}

	k := Key{user, 1}
	saved := Hash{0, 7}
	requests := map[uint8]encoder{
		OpCreate: &CreateRequest{User: user, Kind: Web, AccessTTL: 1}, OpReissue: &ReissueRequest{Session: k},
		OpRefresh: &RefreshRequest{Session: k}, OpRotate: &RotateRequest{Session: k}, OpLogout: &LogoutRequest{Session: k},
		OpRevokeUser: &RevokeUserRequest{User: user, Reason: Revoked}, OpPurgeUser: &PurgeUserRequest{user},
		OpSetAttributes: &SetAttributesRequest{Session: k}, OpMark: &MarkRequest{Session: k, Signal: Burst, Action: Flag},
		OpAmend: &AmendRequest{Session: k}, OpValidate: &ValidateRequest{Session: k}, OpGet: &GetRequest{k}, OpRequireStepUp: &GetRequest{k},
		OpList: &ListRequest{user}, OpHistory: &ListRequest{user},
		OpSave: &SaveRequest{Token: saved}, OpTouchSaved: &SaveRequest{Token: saved}, OpDrop: &DropRequest{saved}, OpFindSaved: &DropRequest{saved},
		OpTouch: &TouchRequest{[]Use{{Session: k}, {Session: other}}}, OpRevoke: &RevokeRequest{Revoked, []Key{other, k}},
	}

	wholeShard := []uint8{OpSubscribe, OpAttempts, OpScan, OpCounts, OpScanSaved, OpOutboxes, OpNotices}
	typ := Type()
	for _, op := range typ.Ops {
		req, want := requests[op.Number], fsm.OneSlot(7)
		if req == nil {
			if !slices.Contains(wholeShard, op.Number) {
				t.Errorf("%s has no sample request and is not listed in wholeShard", op.Name)
			}
			continue
		}

		if op.Number == OpTouch || op.Number == OpRevoke {
			want.First = 3
		}
		if got, ok := typ.TouchedSlots(call(op.Number, req)); !ok || got != want {
			t.Errorf("%s touches %v (%v), want %v", op.Name, got, ok, want)
		}
	}
}

func TestSplitShardsAreConsistentAndCountEachSessionOnce(t *testing.T) {
	parent := newShard(t)
	child := newShard(t)

	var moved Key
	for _, slot := range []uint16{99, 100, 101} {
		req := parent.request("", func(req *CreateRequest) { req.User, req.Attributes = NewUserKey(slot, "ann"), []byte("a") })
		moved = must[CreateResult](parent, parent.do(OpCreate, req)).Session
	}

	parent.applyEntry(fsm.Entry{Kind: fsm.Split, Split: fsm.SplitSpec{Child: 2, Whole: fsm.SlotRange{Last: 200}, At: 100}})
	child.cachedStore = parent.cachedStore.Child
	child.uncachedStore = parent.uncachedStore.Child
	child.index = parent.index
	child.machine = child.open(child.reg, child.cachedStore)

	var active, created uint64
	for s, want := range map[*shard]fsm.Code{parent: fsm.Moved, child: fsm.OK} {
		if got := s.do(OpRevoke, &RevokeRequest{Revoked, []Key{moved}}).Code; got != want {
			t.Errorf("revoke: got %v, want %v", got, want)
		}
		if err := check(s.uncachedStore.View(), s.now); err != nil {
			t.Error(err)
		}

		n := must[Counts](s, s.query(OpCounts, &CountsRequest{}))
		active += n.Active[Web]
		created += n.Created[Web]
	}

	if active != 2 || created != 3 {
		t.Errorf("got %d active and %d created sessions, want 2 and 3", active, created)
	}
}
