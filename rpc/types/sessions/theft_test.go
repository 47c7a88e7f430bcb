package sessions

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func withSynctestCluster(t *testing.T, test func(t *testing.T, c *testCluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()
		test(t, c)
	})
}

func wantError(t *testing.T, what string, err error, text string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(err), text) {
		t.Errorf("%s: got the error %v, want %q", what, err, text)
	}
}

func (c *testCluster) mustRotate(t *testing.T, req *pb.RotateSessionRequest) *pb.SessionTokens {
	t.Helper()
	m, err := c.Rotate(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}
	return m
}

func TestRotationReplacesAllRefreshTokens(t *testing.T) {
	withSynctestCluster(t, func(t *testing.T, c *testCluster) {
		first := c.login("ann", func(req *pb.CreateSessionRequest) { req.RememberMe = true })
		owner := mustRefresh(t, c, *first.RefreshToken)
		thief := mustRefresh(t, c, *first.RefreshToken)
		next := c.mustRotate(t, rotation(owner))

		for _, old := range []*pb.SessionTokens{first, owner, thief} {
			_, err := c.Refresh(t.Context(), &pb.RefreshSessionRequest{RefreshToken: *old.RefreshToken})
			wantError(t, "refresh with an earlier token", err, "rotated")
		}

		if reason := c.invalidReason(mustRefresh(t, c, next.GetRefreshToken()).GetToken()); reason != "" {
			t.Errorf("after a refresh with the new token: got the reason %q", reason)
		}
		if r, err := c.Logout(t.Context(), &pb.LogoutRequest{RefreshToken: *owner.RefreshToken}); r.GetRevoked() != 1 {
			t.Errorf("logout with an earlier refresh token: got %v, %v", r, err)
		}
		if m := c.mustRotate(t, &pb.RotateSessionRequest{Token: c.login("bob").Token}); m.RefreshToken != nil {
			t.Error("a session without remember_me got a refresh token")
		}
	})
}

func TestRetriedRotateReturnsValidRefreshToken(t *testing.T) {
	for _, where := range []string{"", `,"ip":"192.0.2.7"`} {
		withSynctestCluster(t, func(t *testing.T, c *testCluster) {
			login := c.login("ann", rememberMe)
			body := fmt.Sprintf(`{"token":%q,"refresh_token":%q%s}`, login.Token, *login.RefreshToken, where)
			var tokens []string
			for range 2 {
				_, m := c.REST(http.MethodPost, "/api/v1/sessions/rotate", body, "Idempotency-Key", "k")
				tokens = append(tokens, text(m["refresh_token"]))
			}

			for _, token := range tokens {
				mustRefresh(t, c, token)
			}
		})
	}
}

func TestRefreshAndRotateEnforceBindings(t *testing.T) {
	withSynctestCluster(t, func(t *testing.T, c *testCluster) {
		m := c.login("ann", func(req *pb.CreateSessionRequest) {
			req.RememberMe, req.Ip, req.IpBinding, req.Device, req.DeviceBinding = true, "192.0.2.7", bindingSubnet, fields("id", "a"), true
		})

		_, err := c.Refresh(t.Context(), &pb.RefreshSessionRequest{RefreshToken: *m.RefreshToken, Ip: "198.51.100.1"})
		wantError(t, "refresh", err, reasonIP)
		_, err = c.Rotate(t.Context(), &pb.RotateSessionRequest{Token: m.Token, StepUpDone: true, Device: fields("id", "b")})
		wantError(t, "step-up", err, reasonDevice)

		time.Sleep(time.Minute)
		if _, err := c.Refresh(t.Context(), &pb.RefreshSessionRequest{RefreshToken: *m.RefreshToken, Ip: "192.0.2.8", Device: fields("id", "a")}); err != nil {
			t.Errorf("refresh from the bound subnet: %v", err)
		}
	})
}

func TestStepUpAdoptsOnlyPresentedDeviceAndNetwork(t *testing.T) {
	const home, away = "192.0.2.7", "198.51.100.1"
	for _, origin := range []*pb.RotateSessionRequest{{Ip: home, Device: fields("id", "thief")}, {Ip: away, Device: fields("id", "laptop")}} {
		withSynctestCluster(t, func(t *testing.T, c *testCluster) {
			if _, err := c.PutPolicy(t.Context(), &pb.PutSessionPolicyRequest{Type: "web", OnNetworkChange: "step_up"}); err != nil {
				t.Fatal(err)
			}

			m := c.login("ann", func(req *pb.CreateSessionRequest) { req.Ip, req.Device = home, fields("id", "laptop") })
			want := func(what string, where func(*pb.ValidateSessionRequest), reason string) {
				t.Helper()
				if got := c.invalidReason(m.Token, where); got != reason {
					t.Errorf("%s: got the reason %q, want %q", what, got, reason)
				}
				time.Sleep(time.Minute)
			}

			want("there", from(origin.Ip, origin.Device), "step_up_required")
			m = c.mustRotate(t, &pb.RotateSessionRequest{Token: m.Token, StepUpDone: true})
			want("at home after a step-up", from(home, fields("id", "laptop")), "")
			want("there after a step-up at home", from(origin.Ip, origin.Device), "step_up_required")
			m = c.mustRotate(t, &pb.RotateSessionRequest{Token: m.Token, StepUpDone: true, Ip: origin.Ip, Device: origin.Device})
			want("there after a step-up there", from(origin.Ip, origin.Device), "")

			found, err := c.Search(t.Context(), &pb.SearchSessionsRequest{IpRange: home + "/32", Device: "laptop"})
			if len(found.GetSessions()) != 1 || (found.Sessions[0].LoginIp == "") == (found.Sessions[0].LoginDevice == nil) {
				t.Errorf("search by the login's values: got %v, %v, want the session with the one value that has changed", found, err)
			}
		})
	}
}

func TestLogoutAppliesScopeOrReturnsError(t *testing.T) {
	for _, scope := range []*pb.LogoutRequest{{WholeLogin: true}, {Everywhere: true}} {
		withSynctestCluster(t, func(t *testing.T, c *testCluster) {
			shared := func(req *pb.CreateSessionRequest) { req.Login = "sso" }
			idle := c.login("ann", shared, func(req *pb.CreateSessionRequest) { req.IdleTimeout = new(1.0) })
			revoked := c.login("ann", shared)
			c.login("ann", shared)
			c.REST(http.MethodDelete, "/api/v1/sessions/"+revoked.SessionId, "")
			time.Sleep(time.Minute)
			c.ShardForKey("ann").SweepUntil(fsm.Time(time.Now().UnixMilli()))

			logout := func(m *pb.SessionTokens, ended uint32, rejection string) {
				t.Helper()
				scope.Token = m.Token
				r, err := c.Logout(t.Context(), scope)
				if wantError(t, "logout", err, rejection); r.GetRevoked() != ended {
					t.Errorf("got %d ended sessions, want %d", r.GetRevoked(), ended)
				}
			}

			logout(revoked, 0, "other sessions are still active")
			logout(idle, 1, "<nil>")
			logout(idle, 0, "<nil>")
			c.login("ann", shared)
			logout(idle, 0, "other sessions are still active")
		})
	}
}

func TestPolicyLimitsIgnoreOtherTypesAndImpersonatedSessions(t *testing.T) {
	one := new(uint32(1))
	for _, policy := range []*pb.PutSessionPolicyRequest{{MaxSessions: one}, {MaxDevices: one}} {
		withSynctestCluster(t, func(t *testing.T, c *testCluster) {
			policy.Type = "web"
			policy.OnLimit = onLimitEvict
			if _, err := c.PutPolicy(t.Context(), policy); err != nil {
				t.Fatal(err)
			}

			for i, step := range []struct {
				kind, impersonator string
				maxSessions        *uint32
				evicted            uint32
			}{{kind: "mobile"}, {kind: "api"}, {}, {impersonator: "support"}, {evicted: 1}, {maxSessions: one, evicted: 3}} {
				m := c.login("ann", func(req *pb.CreateSessionRequest) {
					req.Type, req.Impersonator, req.MaxSessions, req.Device = step.kind, step.impersonator, step.maxSessions, fields("id", fmt.Sprint(i))
				})
				if m.Evicted != step.evicted {
					t.Errorf("login %d: got %d evicted sessions, want %d", i, m.Evicted, step.evicted)
				}
			}
		})
	}
}

func TestRefreshFamilyDependsOnUserAndClusterSecret(t *testing.T) {
	withSynctestCluster(t, func(t *testing.T, c *testCluster) {
		w := serve.RequestIdentity{Key: "login-1042"}
		families := map[sessiontoken.Secret]bool{
			identityOf(w): true, c.sessions.familyOf(w, userKey("ann")): true, c.sessions.familyOf(w, userKey("bob")): true,
			(&service{node: otherSecretNode{c.Cluster}}).familyOf(w, userKey("ann")): true,
		}
		if len(families) != 4 {
			t.Error("the family secret must depend on both the user and the cluster secret")
		}
	})
}

type otherSecretNode struct{ serve.Node }

func (otherSecretNode) JoinSecret() string { return "another" }

func TestForgedRefreshTokenRevealsNoBinding(t *testing.T) {
	withSynctestCluster(t, func(t *testing.T, c *testCluster) {
		m := c.login("ann", func(r *pb.CreateSessionRequest) { r.RememberMe, r.Ip, r.IpBinding = true, "192.0.2.7", bindingSubnet })
		other := c.login("ann", func(req *pb.CreateSessionRequest) { req.RememberMe = true })
		forged, err := sessiontoken.Parse(*other.RefreshToken, sessiontoken.Refresh, c.sessions.cluster())
		if err != nil {
			t.Fatal(err)
		}

		forged.Session, _ = sessiontoken.ParseID(m.SessionId)
		for _, ip := range []string{"192.0.2.7", "198.51.100.1"} {
			_, err := c.Refresh(t.Context(), &pb.RefreshSessionRequest{RefreshToken: forged.String(), Ip: ip})
			wantError(t, ip, err, "unknown")
		}
	})
}

func TestRefreshOnAnotherDeviceIsSuspicious(t *testing.T) {
	withSynctestCluster(t, func(t *testing.T, c *testCluster) {
		if _, err := c.PutPolicy(t.Context(), &pb.PutSessionPolicyRequest{Type: "web", OnDeviceChange: "revoke"}); err != nil {
			t.Fatal(err)
		}
		m := c.login("ann", func(req *pb.CreateSessionRequest) { req.RememberMe, req.Device = true, fields("id", "a") })
		_, err := c.Refresh(t.Context(), &pb.RefreshSessionRequest{RefreshToken: *m.RefreshToken, Device: fields("id", "thief")})
		wantError(t, "refresh", err, "ended")
	})
}

func TestRefreshReuseIsDetectedAfterManyRefreshes(t *testing.T) {
	withSynctestCluster(t, func(t *testing.T, c *testCluster) {
		m := c.login("ann", func(req *pb.CreateSessionRequest) { req.RememberMe = true })
		for range 70 {
			mustRefresh(t, c, *m.RefreshToken)
		}

		time.Sleep(time.Minute)
		_, err := c.Refresh(t.Context(), &pb.RefreshSessionRequest{RefreshToken: *m.RefreshToken})
		wantError(t, "the owner's refresh", err, "refresh_reuse")
	})
}

func TestMaxDevicesCountsDeviceAdoptedByStepUp(t *testing.T) {
	withSynctestCluster(t, func(t *testing.T, c *testCluster) {
		on := func(device string) *pb.CreateSessionRequest {
			return &pb.CreateSessionRequest{UserId: "ann", Device: fields("id", device), MaxDevices: new(uint32(1))}
		}

		m, _ := c.Create(t.Context(), on("a"))
		c.mustRotate(t, &pb.RotateSessionRequest{Token: m.GetToken(), StepUpDone: true, Device: fields("id", "b")})
		_, err := c.Create(t.Context(), on("a"))
		wantError(t, "login on the first device", err, "as many as allowed")
	})
}

func TestRevokeUserRejectsEmptyQueryParameter(t *testing.T) {
	withSynctestCluster(t, func(t *testing.T, c *testCluster) {
		c.login("ann")
		for _, query := range []string{"login=", "except="} {
			if status, r := c.REST(http.MethodDelete, "/api/v1/users/ann/sessions?"+query, ""); status != http.StatusBadRequest {
				t.Errorf("%s: got %d %v, want 400", query, status, r)
			}
		}
	})
}
