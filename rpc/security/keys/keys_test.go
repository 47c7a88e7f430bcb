package keys

import (
	"bytes"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"math"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestRevokedOrExpiredKeyIsRejected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, Options{})
		a := m.key("a", "read")
		b := m.create(&pb.CreateKeyRequest{Name: "b", Grants: []string{"write:flags"}, Owner: "ann", ExpiresAt: in(time.Minute)})
		first := m.login("a", a, ok)
		second := m.login("b", b, ok)
		equal(t, "principal", fmt.Sprintln(second.Name, second.Person, second.Grants, second.Valid()), "key:b ann [write:flags:*] true\n")
		synctest.Wait()

		m.syncs.Store(0)
		want(t, "revoke", m.revoke(&pb.RevokeKeyRequest{Name: "a"}), ok)
		equal(t, "the revocation is on disk", m.syncs.Load() > 0, true)
		m.key("a", "admin")
		m.login("revoked", a, serve.Unauthenticated)
		equal(t, "a revoked principal is valid", first.Valid(), false)
		time.Sleep(time.Minute)
		m.login("expired", b, serve.Unauthenticated)
		equal(t, "an expired principal is valid", second.Valid(), false)
	})
}

func TestRaftLogContainsOnlySecretHashes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, Options{})
		check := func(text string) {
			e, err := catalog.Decode[catalog.SettingEdit](m.lastCommand.Load().Body)
			want(t, "decode", err, ok)
			hash := sha256.Sum256([]byte(text))
			equal(t, "the command has the hash", bytes.Contains(e.Value, hash[:]), true)
			equal(t, "the command has a secret", bytes.Contains(e.Value, []byte(prefix)), false)
		}

		check(m.key("a", "read"))
		key, err := m.RotateKey(m.root(), &pb.RotateKeyRequest{Name: "a"})
		want(t, "rotate", err, ok)
		check(key.Secret)
		list, _ := m.ListKeys(m.root(), &pb.ListKeysRequest{})
		equal(t, "listed secret", list.Keys[0].Secret, "")
	})
}

func TestRotationNeverExtendsEarlierSecret(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, Options{})
		rotate := func(overlap float64, kind serve.Kind) string {
			key, err := m.RotateKey(m.root(), &pb.RotateKeyRequest{Name: "a", Overlap: &overlap, ExpiresAt: in(time.Hour)})
			want(t, fmt.Sprint("rotate with the overlap ", overlap), err, kind)
			return key.GetSecret()
		}

		first := m.create(&pb.CreateKeyRequest{Name: "a", Grants: []string{"read"}, ExpiresAt: in(time.Minute)})
		stream := m.login("before", first, ok)
		second := rotate(600, ok)
		third := rotate(120, ok)
		equal(t, "valid during the overlap", stream.Valid(), true)
		time.Sleep(time.Minute)
		m.login("after its own expiry", first, serve.Unauthenticated)
		m.login("during the overlap", second, ok)
		time.Sleep(time.Minute)
		m.login("after the overlap", second, serve.Unauthenticated)

		for range maxSecrets - 1 {
			rotate(60, ok)
		}

		rotate(60, serve.Conflict)
		rotate(math.NaN(), serve.Invalid)
		m.login("newest", rotate(0, ok), ok)
		m.login("without an overlap", third, serve.Unauthenticated)
	})
}

func TestKeyCannotEvadeItsQuota(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, Options{})
		ann := m.create(&pb.CreateKeyRequest{Name: "ann", Grants: []string{"admin:keys", "write:*:shop/*"}})
		if _, err := m.SetKeyQuota(m.root(), &pb.SetKeyQuotaRequest{Name: "ann", RequestsPerSecond: 5, RequestsInProgress: 2}); err != nil {
			t.Fatal(err)
		}

		ctx := access.With(t.Context(), m.login("ann", ann, ok))
		want(t, "lift it", errOf(m.SetKeyQuota(ctx, &pb.SetKeyQuotaRequest{Name: "ann"})), serve.PermissionDenied)
		key, err := m.CreateKey(ctx, &pb.CreateKeyRequest{Name: "new", Grants: []string{"write:*:shop/*"}})
		if err != nil || key.RequestsPerSecond != 5 || key.RequestsInProgress != 2 {
			t.Errorf("got the new key %v and the error %v, want the same quota", key.GetName(), err)
		}
	})
}

func TestClientsCannotEscalatePrivileges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, Options{})
		shop := []string{"read:flags:shop/*"}
		ann := m.create(&pb.CreateKeyRequest{Name: "ann", Owner: "ann", Grants: []string{"admin:keys", "write:*:shop/*"}, ExpiresAt: in(time.Hour)})

		ctx := access.With(t.Context(), m.login("ann", ann, ok))
		for _, req := range []*pb.CreateKeyRequest{
			{Name: "role", Owner: "ann", Grants: []string{"admin:flags:shop/*"}, ExpiresAt: in(time.Minute)},
			{Name: "names", Owner: "ann", Grants: []string{shop[0], "read:flags"}, ExpiresAt: in(time.Minute)},
			{Name: "person", Owner: "bob", Grants: shop, ExpiresAt: in(time.Minute)},
			{Name: "time", Owner: "ann", Grants: shop, ExpiresAt: in(2 * time.Hour)},
		} {
			want(t, "create "+req.Name, errOf(m.CreateKey(ctx, req)), serve.PermissionDenied)
			m.create(req)
			want(t, "rotate "+req.Name, errOf(m.RotateKey(ctx, &pb.RotateKeyRequest{Name: req.Name})), serve.PermissionDenied)
		}

		want(t, "extend itself", errOf(m.RotateKey(ctx, &pb.RotateKeyRequest{Name: "ann", ExpiresAt: in(2 * time.Hour)})), serve.PermissionDenied)
		want(t, "revoke more", errOf(m.RevokeKey(ctx, &pb.RevokeKeyRequest{Name: "names"})), serve.PermissionDenied)
		want(t, "revoke a certificate", errOf(m.RevokeKey(ctx, &pb.RevokeKeyRequest{Name: "c", Certificate: true})), serve.PermissionDenied)
		want(t, "bind a certificate", errOf(m.CreateKey(ctx, &pb.CreateKeyRequest{Name: "c", Certificate: true, Grants: shop})), serve.PermissionDenied)

		key, err := m.CreateKey(ctx, &pb.CreateKeyRequest{Name: "less", Grants: shop})
		want(t, "create less", err, ok)
		equal(t, "owner, creator and expiry", fmt.Sprintln(key.Owner, key.CreatedBy, key.ExpiresAt != nil), "ann key:ann true\n")

		list, _ := m.ListKeys(ctx, &pb.ListKeysRequest{})
		var names []string
		for _, key := range list.Keys {
			names = append(names, key.Name)
		}

		equal(t, "listed keys", strings.Join(names, " "), "ann less person role time")
	})
}

func TestConcurrentRevocationsLeaveOneAdminKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, Options{})
		m.key("a", "admin")
		m.key("b", "admin")

		notRevoked := make(chan string, 2)
		var calls sync.WaitGroup
		for name, node := range map[string]*testNode{"a": m, "b": m.addNode(Options{})} {
			calls.Go(func() {
				if node.revoke(&pb.RevokeKeyRequest{Name: name}) != nil {
					notRevoked <- name
				}
			})
		}

		if calls.Wait(); len(notRevoked) != 1 {
			t.Fatalf("got %d admin keys, want 1", len(notRevoked))
		}

		last := <-notRevoked
		want(t, "let it expire", errOf(m.RotateKey(m.root(), &pb.RotateKeyRequest{Name: last, ExpiresAt: in(time.Hour)})), serve.Conflict)
		want(t, "force", m.revoke(&pb.RevokeKeyRequest{Name: last, Force: true}), ok)
	})
}

func TestFirstAdminKeyIsReturnedOnExactlyOneNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, Options{})
		got := make(chan string)
		for range 3 {
			node := m.addNode(Options{})
			node.loseResponse.Store(true)
			go func() {
				text, _ := node.firstAdminKey(t.Context())
				got <- text
			}()
		}

		equal(t, "admin", m.login("the only key", <-got+<-got+<-got, ok).Covers(fullAdmin), true)
		want(t, "revoke", m.revoke(&pb.RevokeKeyRequest{Name: "admin", Force: true}), ok)
		again, err := m.addNode(Options{}).firstAdminKey(t.Context())
		want(t, "a later start", err, ok)
		equal(t, "key of a later start", again, "")
	})
}

func TestFirstAdminKeyWaitsForTopology(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, Options{})
		m.noTopology.Store(true)

		time.AfterFunc(time.Minute, func() {
			equal(t, "commands without a topology", m.commands.Load(), 0)
			m.noTopology.Store(false)
		})

		text, _ := m.firstAdminKey(t.Context())
		equal(t, "still without a topology", m.noTopology.Load(), false)
		m.login("with a topology", text, ok)
	})
}

func TestConfiguredAdminKeyIsInstalledOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := Options{AdminKey: Generate()}
		m := start(t, o)
		p := m.login("at once", o.AdminKey, ok)
		printed, _ := m.firstAdminKey(t.Context())
		equal(t, "generated key", printed, "")
		recovered := Generate()
		m.addNode(Options{AdminKey: recovered}).login("a second key", recovered, ok)
		m.login("on another node", recovered, ok)
		want(t, "revoke", m.revoke(&pb.RevokeKeyRequest{Name: strings.TrimPrefix(p.Name, "key:")}), ok)
		m.addNode(o).login("after a restart", o.AdminKey, serve.Unauthenticated)

		o.AdminKey = m.key("existing", "read")
		<-m.addNode(o).adminKeyStored
		want(t, "revoke", m.revoke(&pb.RevokeKeyRequest{Name: "existing"}), ok)
		m.addNode(o).login("a key that had another name", o.AdminKey, serve.Unauthenticated)
	})
}

func TestNodeWithStaleKeysReturnsUnavailable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, Options{})
		kept := m.key("kept", "read")
		revoked := m.key("revoked", "read")
		joining := m.addNode(Options{})
		cutOff := m.addNode(Options{})
		restarted := m.addNode(Options{})
		cutOff.store.complete.Store(true) // otherwise the first request would load the shared catalog
		restarted.store.complete.Store(true)
		joining.joining.Store(true)
		cutOff.cutOff.Store(true)
		restarted.lagging.Store(true)
		want(t, "revoke", m.revoke(&pb.RevokeKeyRequest{Name: "revoked"}), ok)
		added := m.key("added", "read")

		joining.login("joining", kept, serve.Unavailable)
		cutOff.login("cut off, known key", kept, ok)
		cutOff.login("cut off, new key", added, serve.Unavailable)
		restarted.login("restarted, revoked key", revoked, serve.Unavailable)
		time.AfterFunc(time.Second, func() { _ = restarted.store.load() })
		restarted.login("catching up, new key", added, ok)
		restarted.login("caught up, revoked key", revoked, serve.Unauthenticated)
	})
}

func TestFailureRateLimitDoesNotBlockValidKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, Options{})
		valid := m.key("a", "read")
		authenticateFrom := func(host int, token string) error {
			return errOf(m.authenticate(t.Context(), access.Credential{Token: token, Addr: netip.MustParseAddr(fmt.Sprint("2001:db8::", host))}))
		}

		for i := range failureBurst {
			want(t, "within the limit", authenticateFrom(i, "wrong"), serve.Unauthenticated)
		}

		for range 100 {
			want(t, "over the limit", authenticateFrom(999, Generate()), serve.Exhausted)
		}

		equal(t, "few requests to the leader", m.leaderCalls.Load() <= 2, true)
		want(t, "a valid key", authenticateFrom(1, valid), ok)
		time.Sleep(failureInterval)
		want(t, "later", authenticateFrom(1, Generate()), serve.Unauthenticated)
	})
}

func TestLastUsedTimeIsListedButRarelyPersisted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, Options{})
		text := m.key("a", "read")
		for range 100 {
			time.Sleep(time.Second)
			m.login("use", text, ok)
		}

		list, _ := m.ListKeys(m.root(), &pb.ListKeysRequest{})
		equal(t, "last use", list.Keys[0].LastUsedAt.GetSeconds(), time.Now().Unix())
		equal(t, "commands", m.commands.Load(), 2)
		list, _ = m.addNode(Options{}).ListKeys(m.root(), &pb.ListKeysRequest{})
		equal(t, "a use is known after a restart", list.Keys[0].LastUsedAt != nil, true)
	})
}

func TestInvalidKeysAreRejected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, Options{})
		read := []string{"read"}
		for _, req := range []*pb.CreateKeyRequest{
			{Grants: read}, {Name: "a/b", Grants: read}, {Name: Generate(), Grants: read}, {Name: "a\x00", Certificate: true, Grants: read},
			{Name: "a"}, {Name: "a", Grants: []string{"root"}}, {Name: "a", Grants: strings.Fields(strings.Repeat("read ", maxGrants+1))},
			{Name: "a", Grants: read, Owner: "\n"}, {Name: "a", Grants: read, ExpiresAt: in(-time.Second)},
			{Name: "a" + Generate(), Grants: read}, {Name: "a", Grants: read, Owner: Generate()}, {Name: "a", Grants: []string{"read:*:" + Generate()}},
		} {
			want(t, req.String(), errOf(m.CreateKey(m.root(), req)), serve.Invalid)
		}
	})
}

func TestCertificateUsesEmbeddedOrRegisteredGrants(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, Options{})
		expires := time.Now().Add(time.Minute)
		login := func(name, issuer string, kind serve.Kind, usage ...x509.ExtKeyUsage) *access.Principal {
			p, err := m.authenticate(t.Context(), access.Credential{Certificate: &x509.Certificate{
				Subject: pkix.Name{CommonName: name, OrganizationalUnit: []string{"admin", "holdfast:write:flags", "holdfast-owner:ann"}},
				Issuer:  pkix.Name{Organization: []string{issuer}}, ExtKeyUsage: append(usage, x509.ExtKeyUsageClientAuth), NotAfter: expires,
			}})
			want(t, name+" from "+issuer, err, kind)
			return p
		}
		own := login("own", "Holdfast", ok)
		equal(t, "principal", fmt.Sprintln(own.Name, own.Person, own.Grants), "cert:own ann [write:flags:*]\n")
		login("node", "Holdfast", serve.Unauthenticated, x509.ExtKeyUsageServerAuth)
		login("web", "Company", serve.Unauthenticated)

		m.create(&pb.CreateKeyRequest{Name: "web", Certificate: true, Grants: []string{"write:links"}})
		web := login("web", "Company", ok)
		m.create(&pb.CreateKeyRequest{Name: "web", Certificate: true, Grants: []string{"read:links"}})
		equal(t, "valid with the former grants", web.Valid(), false)
		equal(t, "grants", fmt.Sprint(login("web", "Company", ok).Grants), "[read:links:*]")

		want(t, "revoke", m.revoke(&pb.RevokeKeyRequest{Name: "own", Certificate: true}), ok)
		equal(t, "valid after the revocation", own.Valid(), false)
		login("own", "Holdfast", serve.Unauthenticated)
		want(t, "use the name again", errOf(m.CreateKey(m.root(), &pb.CreateKeyRequest{Name: "own", Certificate: true, Grants: []string{"read"}})), serve.Conflict)
		time.Sleep(time.Minute)
		login("web", "Company", serve.Unauthenticated)
	})
}

func TestNewRolesAreNotStoredUntilAllNodesCanParseThem(t *testing.T) {
	checkRoleNeedsLevel(t, "send:*", 15)
	checkRoleNeedsLevel(t, "consume:queues", 16)
}

func checkRoleNeedsLevel(t *testing.T, grant string, level int) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, Options{})
		m.InitialTopology.Nodes[0].Level = level - 1

		direct := &pb.CreateKeyRequest{Name: "a", Grants: []string{grant}}
		want(t, "a key with the role", errOf(m.CreateKey(m.root(), direct)), serve.Unavailable)

		// A tenant's own grants are stored with each key that it creates.
		tenant := access.With(t.Context(), servetest.Principal(t, "shop", "read:*:shop/*", grant+":shop/*"))
		ofTenant := &pb.CreateKeyRequest{Name: "b", Grants: []string{"read:*:shop/*"}}
		want(t, "a key of a tenant with the role", errOf(m.CreateKey(tenant, ofTenant)), serve.Unavailable)
		equal(t, "commands", m.commands.Load(), 0)

		m.InitialTopology.Nodes[0].Level = level
		want(t, "a key with the role, after the upgrade", errOf(m.CreateKey(m.root(), direct)), ok)
		want(t, "a key of the tenant, after the upgrade", errOf(m.CreateKey(tenant, ofTenant)), ok)
	})
}
