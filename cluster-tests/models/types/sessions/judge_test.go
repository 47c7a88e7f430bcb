package sessions

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// opAt returns a successful operation that is called at millisecond at and takes one millisecond. The other helpers whose
// names end in At build specific operations with it.
func opAt(at int, in Op, out Response) history.Op {
	call := time.Duration(at) * time.Millisecond
	return history.Op{Process: "p", Call: call, Return: call + time.Millisecond, Outcome: history.Definite, Input: in, Output: out}
}

// withLostResponse returns op with an unknown outcome.
func withLostResponse(op history.Op) history.Op {
	op.Outcome = history.Unknown
	op.Output = nil
	op.Return = time.Hour
	return op
}

const testUser = independentUserPrefix + "0"

func loginAt(at int, id string) history.Op {
	return opAt(at, Op{Kind: KindLogin, User: testUser}, Response{Session: id})
}

// limitedLoginAt returns a login that allows two sessions and evicts the oldest.
func limitedLoginAt(at int, id string) history.Op {
	return opAt(at, Op{Kind: KindLogin, User: testUser, MaxSessions: 2, Evict: true}, Response{Session: id})
}

func validAt(at int, id string) history.Op {
	return opAt(at, Op{Kind: KindValidate, User: testUser, Session: id}, Response{Session: id, Valid: true})
}

func invalidAt(at int, id, reason string) history.Op {
	return opAt(at, Op{Kind: KindValidate, User: testUser, Session: id}, Response{Reason: reason})
}

// cachedValidAt returns a successful validation whose response may come from a cache entry no older than maxStale.
func cachedValidAt(at int, id string, maxStale time.Duration) history.Op {
	return opAt(at, Op{Kind: KindValidate, User: testUser, Session: id, MaxStale: maxStale}, Response{Session: id, Valid: true})
}

func revokeAt(at int, id string, n int) history.Op {
	return opAt(at, Op{Kind: KindRevoke, User: testUser, Session: id}, Response{EndedCount: n})
}

func getAt(at int, id string, found bool, ended string) history.Op {
	return opAt(at, Op{Kind: KindGet, User: testUser, Session: id}, Response{Found: found, EndReason: ended})
}

func refreshAt(at int, id, token, next, reason string) history.Op {
	op := opAt(at, Op{Kind: KindRefresh, User: testUser, Session: id, Token: token}, Response{Refresh: next, Reason: reason})
	op.Trace.Time = time.UnixMilli(int64(at))
	return op
}

func setAt(at int, id string, from *uint32, version uint32, value string) history.Op {
	return opAt(at, Op{Kind: KindSet, User: testUser, Session: id, Version: from, Value: value}, Response{Session: id, Version: version})
}

func savedAt(at int, kind string, found bool) history.Op {
	return opAt(at, Op{Kind: kind, Token: "t"}, Response{Found: found})
}

// judgeSessions must detect violations from the clients' responses alone, without the Raft logs.
func TestJudgeSessionsDetectsWrongResponses(t *testing.T) {
	logout := func(at int, id string, everywhere bool, n int) history.Op {
		return opAt(at, Op{Kind: KindLogout, User: testUser, Session: id, Everywhere: everywhere}, Response{EndedCount: n})
	}

	revokeUser := func(at int, except string) history.Op {
		return opAt(at, Op{Kind: KindRevokeUser, User: testUser, Except: except}, Response{EndedCount: 1})
	}

	list := func(at int, ids ...string) history.Op {
		return opAt(at, Op{Kind: KindList, User: testUser}, Response{SessionIDs: ids})
	}

	forged := validAt(10, "a")
	forged.Input = Op{Kind: KindValidate, User: testUser, Session: "a", Forged: true}

	readAt := func(at int, version uint32, value string) history.Op {
		op := validAt(at, "a")
		op.Output = Response{Session: "a", Valid: true, Version: version, Value: value}
		return op
	}

	eraseAt := func(at int) history.Op {
		return opAt(at, Op{Kind: KindErase, User: testUser}, Response{})
	}

	historyAt := func(at int, pairs ...string) history.Op {
		var out Response
		for i := 0; i < len(pairs); i += 2 {
			out.SessionIDs, out.EndReasons = append(out.SessionIDs, pairs[i]), append(out.EndReasons, pairs[i+1])
		}
		return opAt(at, Op{Kind: KindHistory, User: testUser}, out)
	}

	loginOf := func(at int, id, login string) history.Op {
		return opAt(at, Op{Kind: KindLogin, User: testUser, Login: login}, Response{Session: id})
	}

	logoutWholeLoginAt := func(at int, id, login string, n int) history.Op {
		return opAt(at, Op{Kind: KindLogout, User: testUser, Session: id, Login: login, WholeLogin: true}, Response{EndedCount: n})
	}

	revokeLoginAt := func(at int, login string) history.Op {
		return opAt(at, Op{Kind: KindRevokeUser, User: testUser, Login: login}, Response{EndedCount: 1})
	}

	deviceLimitedLoginAt := func(at int, id, device string) history.Op {
		return opAt(at, Op{Kind: KindLogin, User: testUser, Device: device, MaxDevices: 2, Evict: true}, Response{Session: id})
	}

	devicesAt := func(at int, devices ...string) history.Op {
		return opAt(at, Op{Kind: KindList, User: testUser}, Response{SessionIDs: []string{"a", "b", "c"}[:len(devices)], Devices: devices})
	}

	fullHistory := []history.Op{loginAt(0, "a"), revokeAt(2, "a", 1)}
	for i := range maxEndedSessions {
		fullHistory = append(fullHistory, loginAt(10+i, fmt.Sprint("b", i)))
	}

	for _, test := range []struct {
		name          string
		ops           []history.Op
		wantViolation bool
	}{
		{"found", []history.Op{loginAt(0, "a"), getAt(10, "a", true, ""), list(20, "a"), revokeAt(30, "a", 1)}, false},
		{"not found, but nothing ended it", []history.Op{loginAt(0, "a"), getAt(10, "a", false, ""), revokeAt(30, "a", 1)}, true},
		{"not listed, but nothing ended it", []history.Op{loginAt(0, "a"), list(10), revokeAt(30, "a", 1)}, true},
		{"found active after its end", []history.Op{loginAt(0, "a"), revokeAt(20, "a", 1), getAt(30, "a", true, "")}, true},
		{"seen as ended, then valid", []history.Op{loginAt(0, "a"), withLostResponse(revokeAt(20, "a", 1)), getAt(30, "a", true, "revoked"), validAt(40, "a")}, true},
		{"not found after its end", []history.Op{loginAt(0, "a"), revokeAt(20, "a", 1), getAt(30, "a", false, "")}, true},
		{"ended, but not in the history", []history.Op{loginAt(0, "a"), revokeAt(20, "a", 1), historyAt(30)}, true},
		{"ended and in the history", []history.Op{loginAt(0, "a"), revokeAt(20, "a", 1), historyAt(30, "a", "revoked")}, false},
		{"in the history with the wrong reason", []history.Op{loginAt(0, "a"), revokeAt(20, "a", 1), historyAt(30, "a", "logged_out")}, true},
		{"ended before anybody ended it", []history.Op{loginAt(0, "a"), historyAt(10, "a", "revoked"), revokeAt(20, "a", 1)}, true},
		{"ended by one of two operations of unknown outcome", []history.Op{loginAt(0, "a"), withLostResponse(logout(10, "a", false, 1)), withLostResponse(revokeAt(20, "a", 1)), getAt(30, "a", true, "logged_out")}, false},
		{"evicted without a new login", []history.Op{loginAt(0, "a"), revokeAt(20, "a", 1), getAt(30, "a", true, "evicted")}, true},
		{"pushed out of the history by later sessions", append(slices.Clone(fullHistory), historyAt(1000)), false},
		{"missing although the history has room", append(slices.Clone(fullHistory[:len(fullHistory)-1]), historyAt(1000)), true},
		{"erased", []history.Op{loginAt(0, "a"), loginAt(2, "b"), revokeAt(5, "a", 1), eraseAt(10), historyAt(20), list(30), getAt(40, "a", false, ""), getAt(50, "b", false, "")}, false},
		{"erased, but valid", []history.Op{loginAt(0, "a"), eraseAt(10), validAt(20, "a")}, true},
		{"erased, but found", []history.Op{loginAt(0, "a"), eraseAt(10), getAt(20, "a", true, "erased")}, true},
		{"erased, but in the history", []history.Op{loginAt(0, "a"), revokeAt(5, "a", 1), eraseAt(10), historyAt(20, "a", "revoked")}, true},
		{"erased, but in the list", []history.Op{loginAt(0, "a"), eraseAt(10), list(20, "a")}, true},
		{"possibly erased", []history.Op{loginAt(0, "a"), revokeAt(5, "a", 1), withLostResponse(eraseAt(10)), historyAt(20, "a", "revoked"), historyAt(30)}, false},
		{"login during an erasure", []history.Op{loginAt(10, "a"), eraseAt(10), validAt(20, "a")}, false},
		{"began after an erasure, but missing in the history", []history.Op{eraseAt(0), loginAt(10, "a"), revokeAt(20, "a", 1), historyAt(30)}, true},
		{"logout of a whole login", []history.Op{loginOf(0, "a", "x"), loginOf(5, "b", "x"), logoutWholeLoginAt(20, "a", "x", 2), invalidAt(30, "b", reasonEnded)}, false},
		{"logout of a whole login, but valid at another service", []history.Op{loginOf(0, "a", "x"), loginOf(5, "b", "x"), logoutWholeLoginAt(20, "a", "x", 1), validAt(30, "b")}, true},
		{"logout of a whole login leaves other logins", []history.Op{loginOf(0, "a", "x"), loginOf(5, "b", "y"), logoutWholeLoginAt(20, "a", "x", 1), validAt(30, "b")}, false},
		{"logout of a whole login ends another login", []history.Op{loginOf(0, "a", "x"), loginOf(5, "b", "y"), logoutWholeLoginAt(20, "a", "x", 1), getAt(30, "b", false, "")}, true},
		{"logout of a whole login by a session that had ended", []history.Op{loginOf(0, "a", "x"), loginOf(5, "b", "x"), logout(10, "a", false, 1), logoutWholeLoginAt(20, "a", "x", 0), validAt(30, "b")}, false},
		{"revocation of a login", []history.Op{loginOf(0, "a", "x"), loginOf(5, "b", "y"), revokeLoginAt(20, "x"), validAt(30, "b"), invalidAt(30, "a", reasonEnded)}, false},
		{"revocation of a login, but a session is valid", []history.Op{loginOf(0, "a", "x"), revokeLoginAt(20, "x"), validAt(30, "a")}, true},
		{"the excepted session is not valid", []history.Op{loginAt(0, "a"), loginAt(2, "b"), revokeUser(10, "a"), invalidAt(20, "a", "unknown"), revokeAt(30, "a", 1)}, true},
		{"two devices, two allowed", []history.Op{deviceLimitedLoginAt(0, "a", "x"), deviceLimitedLoginAt(5, "b", "y"), devicesAt(10, "x", "y", "y")}, false},
		{"three devices, two allowed", []history.Op{deviceLimitedLoginAt(0, "a", "x"), deviceLimitedLoginAt(5, "b", "y"), devicesAt(10, "x", "y", "z")}, true},
		{"three sessions in a list, two allowed", []history.Op{limitedLoginAt(0, "a"), list(10, "u", "v", "w")}, true},
		{"a session and its end", []history.Op{loginAt(0, "a"), validAt(10, "a"), revokeAt(20, "a", 1), invalidAt(30, "a", reasonEnded)}, false},
		{"valid after its end", []history.Op{loginAt(0, "a"), revokeAt(20, "a", 1), validAt(30, "a")}, true},
		{"valid while it is being ended", []history.Op{loginAt(0, "a"), revokeAt(20, "a", 1), validAt(20, "a")}, false},
		{"possibly ended", []history.Op{loginAt(0, "a"), withLostResponse(revokeAt(20, "a", 1)), validAt(30, "a"), invalidAt(40, "a", reasonEnded)}, false},
		{"rejected as ended, then valid", []history.Op{loginAt(0, "a"), withLostResponse(revokeAt(20, "a", 1)), invalidAt(40, "a", reasonEnded), validAt(50, "a")}, true},
		{"valid after a logout", []history.Op{loginAt(0, "a"), logout(20, "a", false, 1), validAt(30, "a")}, true},
		{"logout everywhere, but another session is valid", []history.Op{loginAt(0, "a"), loginAt(5, "b"), logout(20, "a", true, 2), validAt(30, "b")}, true},
		{"logout everywhere by a session that had ended", []history.Op{loginAt(0, "a"), loginAt(5, "b"), logout(10, "a", false, 1), logout(20, "a", true, 0), validAt(30, "b")}, false},
		{"revocation of a user, but a session is valid", []history.Op{loginAt(0, "a"), revokeUser(20, ""), validAt(30, "a")}, true},
		{"revocation of a user except one session", []history.Op{loginAt(0, "a"), revokeUser(20, "a"), validAt(30, "a")}, false},
		{"revocation of a user during a login", []history.Op{loginAt(20, "a"), revokeUser(20, ""), validAt(30, "a")}, false},
		{"listed after its end", []history.Op{loginAt(0, "a"), revokeAt(20, "a", 1), list(30, "a")}, true},
		{"refreshed after its end", []history.Op{loginAt(0, "a"), revokeAt(20, "a", 1), refreshAt(30, "a", "r", "s", "")}, true},
		{"cached as long as allowed", []history.Op{loginAt(0, "a"), revokeAt(20, "a", 1), cachedValidAt(70, "a", 50*time.Millisecond)}, false},
		{"cached for too long", []history.Op{loginAt(0, "a"), revokeAt(20, "a", 1), cachedValidAt(72, "a", 50*time.Millisecond)}, true},
		{"rejected, but nothing ended it", []history.Op{loginAt(0, "a"), invalidAt(10, "a", "unknown"), revokeAt(20, "a", 1)}, true},
		{"a forged token is accepted", []history.Op{loginAt(0, "a"), forged}, true},
		{"a refresh token used twice at about the same time", []history.Op{loginAt(0, "a"), refreshAt(10, "a", "r", "s", ""), refreshAt(12, "a", "r", "t", ""), refreshAt(20, "a", "s", "u", "")}, false},
		{"a refresh token in its grace", []history.Op{loginAt(0, "a"), refreshAt(10, "a", "r", "s", ""), refreshAt(20, "a", "s", "u", ""), refreshAt(10_009, "a", "r", "t", "")}, false},
		{"a refresh token after its grace", []history.Op{loginAt(0, "a"), refreshAt(10, "a", "r", "s", ""), refreshAt(10_010, "a", "r", "t", "")}, true},
		{"a refresh token after its grace that ends the session", []history.Op{loginAt(0, "a"), refreshAt(10, "a", "r", "s", ""), refreshAt(10_010, "a", "r", "", reasonReused)}, false},
		{"valid after a reused refresh token", []history.Op{loginAt(0, "a"), refreshAt(30, "a", "r", "", reasonReused), validAt(40, "a")}, true},
		{"two sessions, two allowed", []history.Op{limitedLoginAt(0, "a"), limitedLoginAt(2, "b"), limitedLoginAt(10, "c"), validAt(9, "a"), validAt(20, "b"), validAt(20, "c")}, false},
		{"three sessions, two allowed", []history.Op{limitedLoginAt(0, "a"), limitedLoginAt(2, "b"), limitedLoginAt(10, "c"), validAt(20, "a"), validAt(20, "b"), validAt(20, "c")}, true},
		{"attributes that replace the current version", []history.Op{setAt(0, "a", nil, 1, "x"), setAt(10, "a", new(uint32(1)), 2, "y"), readAt(20, 2, "y")}, false},
		{"attributes that overwrite an unseen change", []history.Op{setAt(0, "a", new(uint32(1)), 2, "x"), setAt(10, "a", new(uint32(1)), 2, "y")}, true},
		{"attributes that skip a version", []history.Op{setAt(0, "a", new(uint32(1)), 3, "x")}, true},
		{"attributes that nobody set", []history.Op{setAt(0, "a", nil, 1, "x"), readAt(20, 1, "y")}, true},
		{"saved, found and deleted", []history.Op{savedAt(0, KindSave, false), savedAt(10, KindFind, true), savedAt(20, KindDrop, true), savedAt(30, KindFind, false)}, false},
		{"a saved session found after its deletion", []history.Op{savedAt(0, KindSave, false), savedAt(20, KindDrop, true), savedAt(30, KindFind, true)}, true},
		{"saved after its deletion", []history.Op{savedAt(0, KindSave, false), savedAt(20, KindDrop, true), savedAt(30, KindSave, false)}, true},
		{"saved after a deletion that found nothing", []history.Op{savedAt(20, KindDrop, false), savedAt(30, KindSave, false)}, false},
		{"saved, but not found", []history.Op{savedAt(0, KindSave, false), savedAt(10, KindFind, false), savedAt(20, KindDrop, true)}, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			j := judgeSessions(test.ops)
			if (len(j.Violations) > 0) != test.wantViolation {
				t.Errorf("violation found = %v, want %v; violations: %v", !test.wantViolation, test.wantViolation, j.Violations)
			}

			for _, v := range j.Violations {
				if v.Kind != models.KindSession {
					t.Errorf("unexpected violation of kind %s", v.Kind)
				}
			}
		})
	}
}

// The final session lists and the numbers of active, created and ended sessions must match the responses that clients received.
func TestJudgeFinalStateDetectsWrongCounts(t *testing.T) {
	ops := []history.Op{loginAt(0, "a"), loginAt(2, "b"), revokeAt(20, "b", 1), withLostResponse(loginAt(30, ""))}
	for _, test := range []struct {
		name                   string
		listed                 []string
		active, created, ended int
		wantViolation          bool
	}{
		{"all is well", []string{"a"}, 1, 2, 1, false},
		{"the login of unknown outcome was executed", []string{"a", "c"}, 2, 3, 1, false},
		{"an ended session is listed", []string{"a", "b"}, 2, 2, 0, true},
		{"a session is missing", nil, 0, 2, 2, true},
		{"one too many was created", []string{"a"}, 3, 4, 1, true},
		{"the counts do not fit", []string{"a"}, 2, 2, 1, true},
		{"more are listed than counted", []string{"a", "c"}, 1, 2, 1, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			listed := make(map[string]bool)
			for _, id := range test.listed {
				listed[id] = true
			}

			j := lifetimesOf(ops).judgeFinalState(listed, test.active, test.created, test.ended)
			j.Add(judgeCreated(ops, test.created))
			if (len(j.Violations) > 0) != test.wantViolation {
				t.Errorf("violation found = %v, want %v; violations: %v", !test.wantViolation, test.wantViolation, j.Violations)
			}
		})
	}
}

// The porcupine model must accept only histories in which a session goes from absent to active to ended.
func TestPorcupineModelEnforcesSessionLifecycle(t *testing.T) {
	for _, test := range []struct {
		name string
		ops  []history.Op
		ok   bool
	}{
		{"created, used and ended", []history.Op{loginAt(0, "a"), validAt(10, "a"), revokeAt(20, "a", 1), invalidAt(30, "a", reasonEnded), revokeAt(40, "a", 0)}, true},
		{"ended during a validation", []history.Op{loginAt(0, "a"), revokeAt(20, "a", 1), validAt(20, "a")}, true},
		{"read before and after its end", []history.Op{loginAt(0, "a"), getAt(10, "a", true, ""), revokeAt(20, "a", 1), getAt(30, "a", true, "revoked"), getAt(40, "a", false, "")}, true},
		{"active in a read after its end", []history.Op{loginAt(0, "a"), revokeAt(20, "a", 1), getAt(30, "a", true, "")}, false},
		{"valid after its end", []history.Op{loginAt(0, "a"), revokeAt(20, "a", 1), validAt(30, "a")}, false},
		{"ended twice", []history.Op{loginAt(0, "a"), revokeAt(20, "a", 1), revokeAt(30, "a", 1)}, false},
		{"rejected before it ended", []history.Op{loginAt(0, "a"), invalidAt(10, "a", "unknown"), validAt(20, "a")}, false},
		{"possibly ended", []history.Op{loginAt(0, "a"), withLostResponse(revokeAt(20, "a", 1)), validAt(30, "a"), invalidAt(40, "a", reasonEnded)}, true},
		{"possibly ended, rejected, then valid", []history.Op{loginAt(0, "a"), withLostResponse(revokeAt(20, "a", 1)), invalidAt(40, "a", reasonEnded), validAt(50, "a")}, false},
	} {
		t.Run(test.name, func(t *testing.T) {
			var list []porcupine.Operation
			var all []*history.Op
			for i := range test.ops {
				op := &test.ops[i]
				all = append(all, op)
				list = append(list, porcupine.Operation{ClientId: i, Input: op, Call: int64(op.Call), Return: int64(op.Return)})
				if key, ok := sessionSequences().Key(op); !ok || key != "a" {
					t.Errorf("operation %d has key %q, want a", i, key)
				}
			}

			model, ok := sessionSequences().Model("a", all)
			if !ok || porcupine.CheckOperations(model, list) != test.ok {
				t.Errorf("wrong linearizability verdict (model available: %v); want linearizable = %v", ok, test.ok)
			}
		})
	}
}
