package sessions

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// pastGrace is longer than the default grace period.
const pastGrace = 11 * time.Second

func rememberMe(req *pb.CreateSessionRequest) { req.RememberMe = true }

// rotation returns the request that rotates both tokens of m.
func rotation(m *pb.SessionTokens) *pb.RotateSessionRequest {
	return &pb.RotateSessionRequest{Token: m.Token, RefreshToken: m.GetRefreshToken()}
}

// randomHistory logs a new user in and exchanges the session's tokens at random. It returns all responses, oldest first. Only the
// last one is certain to have valid tokens.
func (c *testCluster) randomHistory(t *testing.T, seed uint64) []*pb.SessionTokens {
	rng := rand.New(rand.NewPCG(seed, 0))
	issued := []*pb.SessionTokens{c.login(fmt.Sprint("user-", seed), rememberMe)}

	for steps := rng.IntN(25); steps >= 0; steps-- {
		last := issued[len(issued)-1]
		req := rotation(last)

		switch n := rng.IntN(40); {
		case n < 12 && last.RefreshToken != nil:
			issued = append(issued, mustRefresh(t, c, *last.RefreshToken))
			continue
		case n < 16:
			c.REST(http.MethodPost, "/api/v1/sessions/"+last.SessionId+"/require-step-up", "{}")
			req.StepUpDone = n%2 == 0
		case n < 18:
			req.RefreshToken = ""
		case n < 24:
			time.Sleep(pastGrace)
		}

		next := c.mustRotate(t, req)
		if (next.RefreshToken != nil) != (req.RefreshToken != "") || next.ExpiresAt.AsTime().After(last.ExpiresAt.AsTime()) {
			t.Fatalf("seed %d: the rotation %v returned %v, which is stronger or weaker than %v", seed, req, next, last)
		}
		issued = append(issued, next)
	}
	return issued
}

// An attacker with an earlier token of a session can always revoke the session, and can never use it.
func TestAttackerWithAnyEarlierToken(t *testing.T) {
	attacks := []struct {
		name   string
		attack func(*testing.T, *testCluster, *pb.SessionTokens) error
		err    string
		ended  string
	}{
		{"logout with the access token", func(t *testing.T, c *testCluster, old *pb.SessionTokens) error {
			_, err := c.Logout(t.Context(), &pb.LogoutRequest{Token: old.Token})
			return err
		}, "<nil>", "logged_out"},
		{"logout everywhere with the refresh token", func(t *testing.T, c *testCluster, old *pb.SessionTokens) error {
			_, err := c.Logout(t.Context(), &pb.LogoutRequest{RefreshToken: old.GetRefreshToken(), Everywhere: true})
			return err
		}, "<nil>", "logged_out"},
		{"refresh", func(t *testing.T, c *testCluster, old *pb.SessionTokens) error {
			_, err := c.Refresh(t.Context(), &pb.RefreshSessionRequest{RefreshToken: old.GetRefreshToken()})
			return err
		}, "refresh_reuse", "refresh_reuse"},
		{"rotation of both tokens", func(t *testing.T, c *testCluster, old *pb.SessionTokens) error {
			_, err := c.Rotate(t.Context(), rotation(old))
			return err
		}, "refresh_reuse", "refresh_reuse"},
		{"step-up with the access token", func(t *testing.T, c *testCluster, old *pb.SessionTokens) error {
			_, err := c.Rotate(t.Context(), &pb.RotateSessionRequest{Token: old.Token, StepUpDone: true})
			return err
		}, "rotated", ""},
	}

	withSynctestCluster(t, func(t *testing.T, c *testCluster) {
		for seed := range uint64(50) {
			issued := c.randomHistory(t, seed)
			time.Sleep(pastGrace)

			// Half of the attackers hold the first tokens, which are the easiest to forget.
			pick := int(seed%2*seed/2) % (len(issued) - 1)
			for issued[pick].RefreshToken == nil {
				pick--
			}
			old := issued[pick]
			if c.invalidReason(old.Token) == "" {
				t.Errorf("seed %d: access token %d of %d is valid", seed, pick, len(issued))
			}

			test := attacks[int(seed)%len(attacks)]
			what := fmt.Sprintf("seed %d, token %d of %d: %s", seed, pick, len(issued), test.name)
			wantError(t, what, test.attack(t, c, old), test.err)
			if got := c.get(old.SessionId).Ended; got != test.ended {
				t.Errorf("%s: the session ended as %q, want %q", what, got, test.ended)
			}
		}
	})
}

func TestSessionWithoutRefreshTokenEndsWithItsAccessToken(t *testing.T) {
	for _, stepUpDone := range []bool{false, true} {
		withSynctestCluster(t, func(t *testing.T, c *testCluster) {
			m := c.login("ann", rememberMe, func(req *pb.CreateSessionRequest) { req.AbsoluteTimeout = new(3.0) })
			next := c.mustRotate(t, &pb.RotateSessionRequest{Token: m.Token, StepUpDone: stepUpDone})
			if next.RefreshToken != nil || next.RefreshExpiresAt != nil || c.get(m.SessionId).RefreshExpiresAt != nil {
				t.Errorf("got %v, want no refresh token", next)
			}

			time.Sleep(3 * time.Second)
			if got := c.get(m.SessionId).Ended; got != "expired" {
				t.Errorf("the session ended as %q, want expired", got)
			}
		})
	}
}

// The session's newest access token expires later than that of a tab that has not refreshed.
func TestRepeatedRotationDoesNotExtendAccessToken(t *testing.T) {
	withSynctestCluster(t, func(t *testing.T, c *testCluster) {
		first := c.login("ann", rememberMe, func(req *pb.CreateSessionRequest) { req.AbsoluteTimeout = new(60.0) })
		stolen := mustRefresh(t, c, *first.RefreshToken)
		tab := mustRefresh(t, c, *first.RefreshToken)
		time.Sleep(50 * time.Second)
		mustRefresh(t, c, *tab.RefreshToken)

		var repeated map[string]any
		for range 2 {
			_, repeated = c.REST(http.MethodPost, "/api/v1/sessions/rotate", fmt.Sprintf(`{"token":%q}`, stolen.Token), "Idempotency-Key", "k")
		}

		time.Sleep(10 * time.Second)
		if got := c.invalidReason(text(repeated["token"])); got != "expired" {
			t.Errorf("got the reason %q, want expired", got)
		}
	})
}

// A request with the fingerprint of an earlier one gets tokens without presenting any, and fingerprints have easy collisions.
func TestClientCannotComputeFingerprintOfExchange(t *testing.T) {
	withSynctestCluster(t, func(t *testing.T, c *testCluster) {
		m := c.login("ann", rememberMe)
		elsewhere := &service{node: nodeWithOtherSecret{c.Cluster}}

		for _, req := range []proto.Message{rotation(m), &pb.RefreshSessionRequest{RefreshToken: m.GetRefreshToken()}} {
			digest := c.sessions.keyedDigest(req, "k")
			if !proto.Equal(digest, c.sessions.keyedDigest(proto.Clone(req), "k")) || proto.Equal(digest, elsewhere.keyedDigest(req, "k")) {
				t.Errorf("%T: the digest must depend on the request and the cluster's secret alone", req)
			}
		}
	})
}

type nodeWithOtherSecret struct{ serve.Node }

func (nodeWithOtherSecret) JoinSecret() string { return "another secret" }

func TestRotationRejectsRefreshTokenOfAnotherSession(t *testing.T) {
	withSynctestCluster(t, func(t *testing.T, c *testCluster) {
		m := c.login("ann", rememberMe)
		other := c.login("ann", rememberMe)

		_, err := c.Rotate(t.Context(), &pb.RotateSessionRequest{Token: m.Token, RefreshToken: *other.RefreshToken})
		wantError(t, "another session's token", err, "different sessions")
		_, err = c.Rotate(t.Context(), &pb.RotateSessionRequest{Token: m.Token, RefreshToken: m.Token})
		wantError(t, "the access token", err, "malformed")
	})
}

func TestRevocationIncludesSessionsThatHaveTimedOut(t *testing.T) {
	revocations := map[string]func(m *pb.SessionTokens) (method, path, body string){
		"of the user": func(*pb.SessionTokens) (_, _, _ string) { return http.MethodDelete, "/users/ann/sessions", "" },
		"of the login": func(*pb.SessionTokens) (_, _, _ string) {
			return http.MethodDelete, "/users/ann/sessions?login=sso", ""
		},
		"of the session": func(m *pb.SessionTokens) (_, _, _ string) { return http.MethodDelete, "/sessions/" + m.SessionId, "" },
		"logout": func(m *pb.SessionTokens) (_, _, _ string) {
			return http.MethodPost, "/sessions/logout", fmt.Sprintf(`{"token":%q}`, m.Token)
		},
		"logout everywhere": func(m *pb.SessionTokens) (_, _, _ string) {
			return http.MethodPost, "/sessions/logout", fmt.Sprintf(`{"token":%q,"everywhere":true}`, m.Token)
		},
	}

	withSynctestCluster(t, func(t *testing.T, c *testCluster) {
		for name, revocation := range revocations {
			for _, swept := range []bool{false, true} {
				old := c.login("ann", func(req *pb.CreateSessionRequest) {
					req.Login = "sso"
					req.AbsoluteTimeout = new(1.0)
				})
				time.Sleep(time.Minute)
				if swept {
					c.ShardForKey("ann").SweepUntil(fsm.Time(time.Now().UnixMilli()))
				}

				method, path, body := revocation(old)
				c.REST(method, "/api/v1"+path, body)
				c.login("ann")

				_, err := c.Logout(t.Context(), &pb.LogoutRequest{Token: old.Token, Everywhere: true})
				wantError(t, fmt.Sprintf("after a revocation %s, swept %v", name, swept), err, "other sessions are still active")
			}
		}
	})
}

func TestAllCallsReportThatSessionHasEnded(t *testing.T) {
	withSynctestCluster(t, func(t *testing.T, c *testCluster) {
		issued := c.randomHistory(t, 1)
		c.REST(http.MethodDelete, "/api/v1/sessions/"+issued[0].SessionId, "")

		for i, m := range issued {
			_, err := c.Rotate(t.Context(), &pb.RotateSessionRequest{Token: m.Token})
			wantError(t, fmt.Sprint("rotation ", i), err, "ended")
			_, err = c.Logout(t.Context(), &pb.LogoutRequest{Token: m.Token})
			wantError(t, fmt.Sprint("logout ", i), err, "<nil>")

			if m.RefreshToken != nil {
				_, err = c.Refresh(t.Context(), &pb.RefreshSessionRequest{RefreshToken: *m.RefreshToken})
				wantError(t, fmt.Sprint("refresh ", i), err, "ended")
			}
		}
	})
}
