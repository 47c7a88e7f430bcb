package sessions

import (
	"encoding/hex"
	"errors"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/storage/wire"
)

type codec = fsmtest.Codec[encoder]

// messageCodec returns the codec of a request or result, which decodes itself.
func messageCodec[Q any, P interface {
	*Q
	encoder
	decoder
}](samples map[string]encoder) codec {
	return codec{Decode: func(b []byte) (encoder, error) {
		req := P(new(Q))
		err := req.Decode(b)
		return req, err
	}, Samples: samples}
}

// rowCodec returns the codec of a stored row.
func rowCodec(decode func([]byte) (fsm.Row, error), samples map[string]encoder) codec {
	return codec{Decode: func(b []byte) (encoder, error) {
		r, err := decode(b)
		return r, err
	}, Samples: samples}
}

// tokensOf returns legacy tokens, which belong to no token line, with end as their expiry.
func tokensOf(end fsm.Time, hashes ...Hash) (list []token) {
	for _, h := range hashes {
		list = append(list, token{Hash: h, expiry: end})
	}
	return list
}

type endedCodec struct{ ended }

func (e *endedCodec) Append(dst []byte) []byte { return e.append(dst) }

type eventCodec struct{ Event }

func (e *eventCodec) Append(dst []byte) []byte { return e.appendWith(dst, []byte(e.Profile)) }

var (
	sampleKey  = Key{UserKey{1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16}, 1<<40 + 3}
	sampleHash = Hash{0xaa, 1, 31: 0xff}
	otherHash  = Hash{0xbb, 2, 31: 0xee}
	sampleInfo = Info{
		Session: sampleKey, Verdict: StepUp, Kind: Mobile, Flagged: true, StepUp: true, Created: epoch, LastSeen: epoch + 5,
		Until: epoch + 1000, RefreshUntil: epoch + 100_000, IdleTimeout: MaxLife, Login: 1 << 63, Profile: []byte("sealed"),
		Version: 300, Attributes: []byte("also sealed"),
	}
	emptyInfo = Info{Verdict: UnknownToken, Profile: []byte{}, Attributes: []byte{}}
)

func codecs() map[string]codec {
	codecs := map[string]codec{
		"event": {Decode: func(b []byte) (encoder, error) {
			e, err := DecodeEvent(b)
			return &eventCodec{e}, err
		}, Samples: map[string]encoder{
			"ended":  &eventCodec{Event{Kind: EventEnded, Session: sampleKey, Reason: Reused}},
			"marked": &eventCodec{Event{Kind: EventMarked, Session: sampleKey, Signal: Burst}},
		}},
		"row_session": rowCodec(decodeRow, map[string]encoder{
			"plain": &row{kind: Web, created: epoch, lastSeen: epoch, accessTTL: day, until: epoch + fsm.Time(day), issued: epoch, access: ring{current: tokensOf(0, sampleHash)}},
			"whole": &row{
				kind: API, flagged: true, stepUp: true, created: epoch, lastSeen: epoch + 300, idleTimeout: minute, accessTTL: hour, until: epoch + 5, issued: epoch + 200,
				access: ring{tokensOf(0, sampleHash, otherHash), tokensOf(epoch+7+fsm.Time(DefaultGrace), otherHash)}, device: 1 << 63, login: 5, profile: []byte("sealed"),
				refreshUntil: epoch + fsm.Time(day), family: otherHash, refresh: ring{tokensOf(0, otherHash), tokensOf(epoch+9+fsm.Time(DefaultGrace), sampleHash, otherHash)},
			},
			"proofs": &row{
				kind: Web, impersonated: true, created: epoch, lastSeen: epoch, accessTTL: hour, until: epoch + fsm.Time(hour), issued: epoch, lines: 1,
				access: ring{current: []token{{sampleHash, 1, 0}}}, proofs: []hashPrefix{{2, 7: 9}, {3}},
				refreshUntil: epoch, family: otherHash, refresh: ring{exchanged: []token{{otherHash, 1, epoch + 5}}},
			},
			"lines": &row{
				kind: Mobile, created: epoch, lastSeen: epoch + 300, accessTTL: hour, until: epoch + fsm.Time(hour), issued: epoch + 200, lines: 300,
				access: ring{[]token{{sampleHash, 1, epoch + 9}, {otherHash, 300, 0}}, []token{{otherHash, 2, epoch + 5}}}, replaced: []hashPrefix{{1, 7: 8}},
				profile: []byte("sealed"), refreshUntil: epoch + fsm.Time(day), family: otherHash, refresh: ring{current: []token{{otherHash, 300, 0}}},
			},
		}),
		"row_user": rowCodec(decodeUserRow, map[string]encoder{
			"live": &user{live: []liveSession{{1 << 40, 1 << 63}, {1<<40 + 1, 0}}, ended: []uint64{}},
			"both": &user{live: []liveSession{{300, 4}}, ended: []uint64{7, 5}},
		}),
		"row_counts": rowCodec(decodeCounts, map[string]encoder{
			"some": &counts{active: [4]uint64{0, 1, 2, 300}, created: [4]uint64{0, 4, 5, 1 << 40}, ended: [9]uint64{0, 7, 8, 9, 10, 11, 12, 13, 14}},
		}),
		"row_ended": {Decode: func(b []byte) (encoder, error) {
			e, err := decodeEnded(b)
			return &endedCodec{e}, err
		}, Samples: map[string]encoder{
			"some":   &endedCodec{ended{Mobile, Evicted, epoch, epoch + 300, epoch + 70_000, [8]byte{1, 7: 8}, []byte("sealed"), nil, 0, false, nil}},
			"lapsed": &endedCodec{ended{Web, Idle, epoch, epoch, epoch, [8]byte{1, 7: 8}, []byte("sealed"), nil, 7, true, nil}},
			"proofs": &endedCodec{ended{Web, Idle, epoch, epoch, epoch, [8]byte{1, 7: 8}, []byte("sealed"), nil, 7, true, []hashPrefix{{2, 7: 9}, {3}}}},
			"others": &endedCodec{ended{Web, LoggedOut, epoch, epoch, epoch, [8]byte{1, 7: 8}, []byte("sealed"), []hashPrefix{{2, 7: 9}, {3}}, 0, false, nil}},
		}},
		"row_saved": rowCodec(decodeSaved, map[string]encoder{
			"alive": &saved{until: epoch + 5, ciphertext: []byte("sealed")},
			"dead":  &saved{tombstone: true, until: epoch},
		}),
	}

	for kind, c := range requests() {
		codecs[kind] = c
	}

	for kind, c := range responses() {
		codecs[kind] = c
	}
	return codecs
}

func requests() map[string]codec {
	return map[string]codec{
		"create_request": messageCodec[CreateRequest](map[string]encoder{
			"plain": &CreateRequest{User: sampleKey.User, Kind: Web, AccessTTL: 1, Access: sampleHash, Profile: []byte{}, Attributes: []byte{}},
			"whole": &CreateRequest{
				User: sampleKey.User, Kind: API, IdleTimeout: MaxLife, AccessTTL: MaxLife, Access: sampleHash, Device: 1 << 63, Login: 7,
				Profile: []byte("sealed"), Attributes: []byte("also sealed"), RefreshTTL: MaxLife, Family: otherHash, Refresh: sampleHash,
				MaxSessions: 300, MaxDevices: 1<<32 - 1, Evict: true,
			},
		}),
		"reissue_request": messageCodec[ReissueRequest](map[string]encoder{"both": &ReissueRequest{sampleKey, epoch, sampleHash, otherHash}}),
		"touch_request": messageCodec[TouchRequest](map[string]encoder{
			"two": &TouchRequest{[]Use{{sampleKey, epoch}, {Key{Number: 1}, -1}}},
		}),
		"refresh_request": messageCodec[RefreshRequest](map[string]encoder{
			"one":   &RefreshRequest{Session: sampleKey, Family: sampleHash, Token: otherHash, Access: Hash{1}, NextRefresh: Hash{2}},
			"root":  &RefreshRequest{Session: sampleKey, Family: sampleHash, Token: otherHash, Access: Hash{1}, NextRefresh: Hash{2}, Root: Hash{3}},
			"grace": &RefreshRequest{sampleKey, sampleHash, otherHash, Hash{1}, Hash{2}, [numKinds]fsm.Millis{0, MaxGrace, 300}, 0, Hash{}},
			"again": &RefreshRequest{sampleKey, sampleHash, otherHash, Hash{1}, Hash{2}, [numKinds]fsm.Millis{}, epoch, Hash{}},
		}),
		"amend_request": messageCodec[AmendRequest](map[string]encoder{
			"flag": &AmendRequest{sampleKey, true, []byte{}}, "profile": &AmendRequest{sampleKey, false, []byte("sealed")},
		}),
		"rotate_request": messageCodec[RotateRequest](map[string]encoder{
			"plain":  &RotateRequest{Session: sampleKey, Token: sampleHash, Access: otherHash},
			"proved": &RotateRequest{Session: sampleKey, Token: sampleHash, Access: otherHash, StepUpDone: true},
			"family": &RotateRequest{
				Session: sampleKey, Token: sampleHash, Access: otherHash, StepUpDone: true, Family: Hash{1}, Refresh: Hash{2}, Profile: []byte("sealed"), Device: 7,
			},
			"root": &RotateRequest{
				Session: sampleKey, Token: sampleHash, Access: otherHash, Family: Hash{1}, Refresh: Hash{2}, Profile: []byte{},
				Root: Hash{3}, OldFamily: Hash{4}, OldRefresh: Hash{5}, Grace: GracePeriods{0, MaxGrace, 300},
			},
		}),
		"logout_request": messageCodec[LogoutRequest](map[string]encoder{
			"session": &LogoutRequest{Session: sampleKey, Token: sampleHash, Scope: ThisSession}, "all": &LogoutRequest{Session: sampleKey, Token: sampleHash, Scope: Everywhere},
			"root": &LogoutRequest{Session: sampleKey, Token: sampleHash, Root: otherHash},
		}),
		"revoke_request": messageCodec[RevokeRequest](map[string]encoder{"two": &RevokeRequest{Revoked, []Key{sampleKey, {}}}}),
		"revoke_user_request": messageCodec[RevokeUserRequest](map[string]encoder{
			"all": &RevokeUserRequest{User: sampleKey.User, Reason: LoggedOut}, "some": &RevokeUserRequest{sampleKey.User, Erased, 1 << 40, 1 << 63},
		}),
		"purge_user_request": messageCodec[PurgeUserRequest](map[string]encoder{"one": &PurgeUserRequest{sampleKey.User}}),
		"set_attributes_request": messageCodec[SetAttributesRequest](map[string]encoder{
			"some": &SetAttributesRequest{sampleKey, 300, []byte("sealed")},
		}),
		"mark_request": messageCodec[MarkRequest](map[string]encoder{
			"end":     &MarkRequest{sampleKey, Burst, EndSession, []byte{}},
			"profile": &MarkRequest{sampleKey, NetworkChanged, Flag, []byte("sealed")},
		}),
		"save_request":       messageCodec[SaveRequest](map[string]encoder{"one": &SaveRequest{sampleHash, epoch, []byte("sealed")}}),
		"drop_request":       messageCodec[DropRequest](map[string]encoder{"one": &DropRequest{sampleHash}}),
		"validate_request":   messageCodec[ValidateRequest](map[string]encoder{"one": &ValidateRequest{sampleKey, sampleHash, true, false}, "family": &ValidateRequest{sampleKey, sampleHash, false, true}}),
		"get_request":        messageCodec[GetRequest](map[string]encoder{"one": &GetRequest{sampleKey}}),
		"list_request":       messageCodec[ListRequest](map[string]encoder{"one": &ListRequest{sampleKey.User}}),
		"scan_request":       messageCodec[ScanRequest](map[string]encoder{"one": &ScanRequest{sampleKey, MaxScan}}),
		"counts_request":     messageCodec[CountsRequest](map[string]encoder{"one": &CountsRequest{}}),
		"scan_saved_request": messageCodec[ScanSavedRequest](map[string]encoder{"one": &ScanSavedRequest{sampleHash, 1}}),
	}
}

func responses() map[string]codec {
	return map[string]codec{
		"create_result": messageCodec[CreateResult](map[string]encoder{"one": &CreateResult{sampleKey, epoch, epoch + 5, 300}}),
		"done":          messageCodec[FoundResult](map[string]encoder{"found": &FoundResult{true}, "missing": &FoundResult{}}),
		"count":         messageCodec[Count](map[string]encoder{"many": &Count{1<<32 - 1}}),
		"version":       messageCodec[Version](map[string]encoder{"one": &Version{1<<64 - 1}}),
		"logout_result": messageCodec[LogoutResult](map[string]encoder{
			"ended": &LogoutResult{Valid, Count{300}}, "unknown": &LogoutResult{Verdict: UnknownToken},
		}),
		"refresh_result": messageCodec[RefreshResult](map[string]encoder{
			"valid":  &RefreshResult{Verdict: Valid, Until: epoch, RefreshUntil: epoch + 5},
			"reused": &RefreshResult{Verdict: ReusedToken},
		}),
		"info": messageCodec[Info](map[string]encoder{"whole": &sampleInfo, "unknown": &emptyInfo}),
		"infos": messageCodec[InfoPage](map[string]encoder{
			"none": &InfoPage{List: []Info{}}, "more": &InfoPage{List: []Info{sampleInfo, emptyInfo}, More: true, Next: sampleKey},
		}),
		"saved": messageCodec[Saved](map[string]encoder{"one": &Saved{true, sampleHash, epoch, []byte("sealed")}}),
		"saved_list": messageCodec[SavedList](map[string]encoder{
			"none": &SavedList{List: []Saved{}},
			"more": &SavedList{[]Saved{{true, sampleHash, epoch, []byte("sealed")}, {true, otherHash, epoch, []byte{}}}, true, otherHash},
		}),
	}
}

func TestGolden(t *testing.T) { fsmtest.Golden(t, codecs()) }

// The keys are part of the stored format, too.
func TestKeysDoNotChange(t *testing.T) {
	var got []string
	for _, key := range [][]byte{
		sampleKey.storageKey(prefixSession), sampleKey.User.storageKey(prefixUser), sampleKey.storageKey(prefixAttributes),
		sampleKey.storageKey(prefixEnded), sampleHash.storageKey(prefixSaved), []byte(keyCounts),
	} {
		got = append(got, hex.EncodeToString(key))
	}

	fsmtest.GoldenFile(t, "keys.hex", strings.Join(got, "\n")+"\n")
	if k := DecodeKey(sampleKey.Append(nil)); k != sampleKey {
		t.Errorf("%+v is decoded as %+v", sampleKey, k)
	}
}

func TestEncodingOfAttributesDoesNotChange(t *testing.T) {
	b := appendVersioned(nil, 300, []byte("sealed"))
	if got := hex.EncodeToString(b); got != "ac02067365616c6564" {
		t.Errorf("version 300 is encoded as %s", got)
	}
}

func TestTruncatedAndTrailing(t *testing.T) { fsmtest.CheckTruncated(t, codecs()) }

func TestInvalidRequestsAreNotDecoded(t *testing.T) {
	tests := map[string]struct {
		req  encoder
		into decoder
	}{
		"too many uses":       {&TouchRequest{make([]Use, MaxTouch+1)}, &TouchRequest{}},
		"too many sessions":   {&RevokeRequest{LoggedOut, make([]Key, MaxRevoke+1)}, &RevokeRequest{}},
		"no reason":           {&RevokeRequest{0, nil}, &RevokeRequest{}},
		"unknown reason":      {&RevokeRequest{numReasons + 1, nil}, &RevokeRequest{}},
		"no reason for all":   {&RevokeUserRequest{}, &RevokeUserRequest{}},
		"many attributes":     {&SetAttributesRequest{Ciphertext: make([]byte, MaxAttributes+1)}, &SetAttributesRequest{}},
		"no sign":             {&MarkRequest{Action: Flag}, &MarkRequest{}},
		"unknown sign":        {&MarkRequest{Signal: TwoNetworks + 1, Action: Flag}, &MarkRequest{}},
		"unknown scope":       {&LogoutRequest{Scope: Everywhere + 1}, &LogoutRequest{}},
		"no act":              {&MarkRequest{Signal: Burst}, &MarkRequest{}},
		"unknown act":         {&MarkRequest{Signal: Burst, Action: EndSession + 1}, &MarkRequest{}},
		"a long grace":        {&RefreshRequest{Grace: [numKinds]fsm.Millis{0, MaxGrace + 1, 0}}, &RefreshRequest{}},
		"much profile, amend": {&AmendRequest{Profile: make([]byte, MaxProfile+1)}, &AmendRequest{}},
		"much profile":        {&MarkRequest{Signal: Burst, Action: Flag, Profile: make([]byte, MaxProfile+1)}, &MarkRequest{}},
		"much content, saved": {&SaveRequest{Ciphertext: make([]byte, MaxSaved+1)}, &SaveRequest{}},
	}

	for name, test := range tests {
		if err := test.into.Decode(test.req.Append(nil)); !errors.Is(err, wire.ErrCorrupt) {
			t.Errorf("%s: got error %v, want ErrCorrupt", name, err)
		}
	}
}

func fuzz(f *testing.F, kind string) {
	fsmtest.Fuzz(f, codecs()[kind], func(e encoder) {
		switch r := e.(type) {
		case *row:
			exercise(r)
		case *user:
			r.sessionsOverLimit(1, 2, 3)
		}
	})
}

// exercise reads and changes a stored session. This must not panic for any session that decodes successfully.
func exercise(r *row) {
	r.expiryReason(epoch)
	r.accessVerdict(&sampleHash, epoch)
	i := r.info(sampleKey)
	i.Append(nil)
	r.upgradeFormat()
	r.addProof(&sampleHash)
	r.retireLine(1, epoch, epoch+5)
	r.access.add(sampleHash, 1)
	r.hashPrefixes()
	r.refresh.dropExpired(epoch)
	r.access.dropExpired(epoch + fsm.Time(DefaultGrace))
	r.Append(nil)
}

func FuzzCreateRequest(f *testing.F)        { fuzz(f, "create_request") }
func FuzzReissueRequest(f *testing.F)       { fuzz(f, "reissue_request") }
func FuzzTouchRequest(f *testing.F)         { fuzz(f, "touch_request") }
func FuzzRefreshRequest(f *testing.F)       { fuzz(f, "refresh_request") }
func FuzzAmendRequest(f *testing.F)         { fuzz(f, "amend_request") }
func FuzzRotateRequest(f *testing.F)        { fuzz(f, "rotate_request") }
func FuzzLogoutRequest(f *testing.F)        { fuzz(f, "logout_request") }
func FuzzRevokeRequest(f *testing.F)        { fuzz(f, "revoke_request") }
func FuzzRevokeUserRequest(f *testing.F)    { fuzz(f, "revoke_user_request") }
func FuzzPurgeUserRequest(f *testing.F)     { fuzz(f, "purge_user_request") }
func FuzzSetAttributesRequest(f *testing.F) { fuzz(f, "set_attributes_request") }
func FuzzMarkRequest(f *testing.F)          { fuzz(f, "mark_request") }
func FuzzSaveRequest(f *testing.F)          { fuzz(f, "save_request") }
func FuzzDropRequest(f *testing.F)          { fuzz(f, "drop_request") }
func FuzzValidateRequest(f *testing.F)      { fuzz(f, "validate_request") }
func FuzzGetRequest(f *testing.F)           { fuzz(f, "get_request") }
func FuzzListRequest(f *testing.F)          { fuzz(f, "list_request") }
func FuzzScanRequest(f *testing.F)          { fuzz(f, "scan_request") }
func FuzzCountsRequest(f *testing.F)        { fuzz(f, "counts_request") }
func FuzzScanSavedRequest(f *testing.F)     { fuzz(f, "scan_saved_request") }
func FuzzCreateResult(f *testing.F)         { fuzz(f, "create_result") }
func FuzzDone(f *testing.F)                 { fuzz(f, "done") }
func FuzzCount(f *testing.F)                { fuzz(f, "count") }
func FuzzVersion(f *testing.F)              { fuzz(f, "version") }
func FuzzLogoutResult(f *testing.F)         { fuzz(f, "logout_result") }
func FuzzRefreshResult(f *testing.F)        { fuzz(f, "refresh_result") }
func FuzzInfo(f *testing.F)                 { fuzz(f, "info") }
func FuzzInfos(f *testing.F)                { fuzz(f, "infos") }
func FuzzSaved(f *testing.F)                { fuzz(f, "saved") }
func FuzzSavedList(f *testing.F)            { fuzz(f, "saved_list") }
func FuzzEvent(f *testing.F)                { fuzz(f, "event") }
func FuzzRowSession(f *testing.F)           { fuzz(f, "row_session") }
func FuzzRowUser(f *testing.F)              { fuzz(f, "row_user") }
func FuzzRowCounts(f *testing.F)            { fuzz(f, "row_counts") }
func FuzzRowEnded(f *testing.F)             { fuzz(f, "row_ended") }
func FuzzRowSaved(f *testing.F)             { fuzz(f, "row_saved") }
