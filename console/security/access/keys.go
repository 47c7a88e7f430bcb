package access

import (
	"cmp"
	"context"
	"net/url"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// listKeysTimeout is how long to wait for other nodes to report when keys were last used.
	listKeysTimeout = 400 * time.Millisecond
	// expiryWarningWindow is how long before its expiry a key is shown as "expires soon".
	expiryWarningWindow = 7 * 24 * time.Hour
	maxSearchHits       = 5
)

func keyState(k *pb.Key, now time.Time) string {
	switch {
	case k.RevokedAt != nil:
		return "revoked"
	case k.ExpiresAt != nil && !k.ExpiresAt.AsTime().After(now):
		return "expired"
	case k.OverlapEndsAt.AsTime().After(now):
		return "rotating"
	case k.ExpiresAt != nil && k.ExpiresAt.AsTime().Before(now.Add(expiryWarningWindow)):
		return "expires soon"
	}
	return "valid"
}

func keyURL(k *pb.Key) string {
	if k.Certificate {
		return page.URL("key", "name", k.Name, "certificate", "true")
	}
	return page.URL("key", "name", k.Name)
}

func isCertificate(r *page.Request) bool { return r.Get("certificate") == "true" }

func canReadKeys(r *page.Request) bool { return r.Principal.MayAll(access.Read, access.Keys, "") }

func listKeysByPrefix(r *page.Request, prefix, cursor string) (*pb.ListKeysResponse, error) {
	ctx, cancel := context.WithTimeout(r.Context(), listKeysTimeout)
	defer cancel()
	return pb.NewKeysClient(r.Conn).ListKeys(ctx, &pb.ListKeysRequest{Prefix: prefix, PageToken: cursor})
}

func listKeys(r *page.Request) (any, error) {
	if !canReadKeys(r) { // not an error, because the navigation shows this page to all users
		return nil, nil
	}
	return listKeysByPrefix(r, r.Get("q"), r.Get("cursor"))
}

func searchKeys(r *page.Request, text string) (hits []page.Hit, _ error) {
	if !canReadKeys(r) {
		return nil, nil
	}

	list, err := listKeysByPrefix(r, strings.TrimPrefix(text, "key:"), "")
	for _, k := range list.GetKeys()[:min(len(list.GetKeys()), maxSearchHits)] {
		hits = append(hits, page.Hit{Kind: "Key", Title: k.Name, URL: keyURL(k)})
	}
	return hits, err
}

// findKey returns the API key or certificate identified by the "name" and "certificate" parameters.
func findKey(r *page.Request) (*pb.Key, error) {
	for name, cursor := r.Get("name"), ""; ; {
		list, err := listKeysByPrefix(r, name, cursor)
		if err != nil {
			return nil, err
		}

		if i := slices.IndexFunc(list.Keys, func(k *pb.Key) bool { return k.Name == name && k.Certificate == isCertificate(r) }); i >= 0 {
			return list.Keys[i], nil
		}

		// Certificates are listed first, and a name sorts before all longer names with that prefix, so the key can be on a later result
		// page only if this page ends with a certificate.
		if cursor = list.NextPageToken; cursor == "" || !list.Keys[len(list.Keys)-1].Certificate {
			return nil, serve.Errorf(serve.NotFound, "there is no such key, or it was revoked")
		}
	}
}

func showKey(r *page.Request) (any, error) {
	key, err := findKey(r)
	if err != nil {
		return nil, err
	}

	roles, err := rolesOf(r.Types, key.Grants)
	principal := "key:" + key.Name
	if key.Certificate {
		principal = "cert:" + key.Name
	}

	r.Title = principal
	return struct {
		*pb.Key
		Principal string
		Roles     []areaRoles
	}{key, principal, roles}, err
}

// expiryFromForm returns the current time plus the duration in the field expires-in, or nil if the field is empty.
func expiryFromForm(r *page.Request) (*timestamppb.Timestamp, error) {
	d, err := r.Duration("expires-in")
	if err != nil || r.Get("expires-in") == "" {
		return nil, err
	}
	return timestamppb.New(r.Now.Add(d)), nil
}

// createRequestFromForm returns the request that the form describes, and the equivalent command line.
func createRequestFromForm(r *page.Request) (req *pb.CreateKeyRequest, commandLine string, err error) {
	req = &pb.CreateKeyRequest{Name: r.Get("name"), Owner: r.Get("owner"), Certificate: isCertificate(r)}
	words := []string{"key", "create", req.Name}
	for grant := range strings.Lines(r.Text("grants")) {
		if grant = strings.TrimSpace(grant); grant != "" {
			req.Grants, words = append(req.Grants, grant), append(words, "--grant", grant)
		}
	}

	req.ExpiresAt, err = expiryFromForm(r)
	return req, command(r, words, "owner", "expires-in", "certificate"), err
}

// planCreate builds the confirmation page. Creating a key is a dangerous action, because the key outlives the login that creates
// it.
func planCreate(r *page.Request) (page.Plan, error) {
	req, commandLine, err := createRequestFromForm(r)
	if err != nil {
		return page.Plan{}, err
	}
	if req.Name == "" || len(req.Grants) == 0 {
		return page.Plan{}, page.Invalidf("a key needs a name and at least one grant")
	}

	steps := []string{"Its secret is shown once.", "It expires with your own key, or never if that has no expiry."}
	if req.Certificate {
		steps[0] = "Client certificates with this name lose the grants that they have now."
	}
	if req.ExpiresAt != nil {
		steps[1] = "It expires in " + r.Get("expires-in") + "."
	}

	for _, text := range req.Grants {
		g, err := r.Types.ParseGrant(text)
		if err != nil {
			return page.Plan{}, page.Invalidf("%v", err)
		}
		steps = append(steps, "It gets the grant "+g.String())
	}
	return page.Plan{Title: "Create the key " + req.Name, Steps: steps, Command: commandLine, Button: "Create key", Name: req.Name}, nil
}

func createKey(r *page.Request) (page.Done, error) {
	req, commandLine, err := createRequestFromForm(r)
	if err != nil {
		return page.Done{}, err
	}

	key, err := pb.NewKeysClient(r.Conn).CreateKey(r.Context(), req)
	if err != nil {
		return page.Done{}, err
	}
	return page.Done{Message: "Created the key " + key.Name + ".", Command: commandLine, Secret: key.Secret, To: keyURL(key)}, nil
}

// secretVersion returns a value that changes whenever a key gets a new secret.
func secretVersion(k *pb.Key) string {
	return cmp.Or(k.RotatedAt, k.CreatedAt).AsTime().Format(time.RFC3339Nano)
}

// rotateRequestFromForm returns the request that the form describes, and the equivalent command line.
func rotateRequestFromForm(r *page.Request) (req *pb.RotateKeyRequest, commandLine string, err error) {
	req = &pb.RotateKeyRequest{Name: r.Get("name")}
	overlap, formErr := r.Duration("overlap")
	if r.Get("overlap") != "" {
		req.Overlap = new(overlap.Seconds())
	}

	req.ExpiresAt, err = expiryFromForm(r)
	return req, command(r, []string{"key", "rotate", req.Name}, "overlap", "expires-in"), cmp.Or(formErr, err)
}

func planRotate(r *page.Request) (page.Plan, error) {
	key, err := findKey(r)
	req, commandLine, formErr := rotateRequestFromForm(r)
	if err := cmp.Or(err, formErr); err != nil {
		return page.Plan{}, err
	}

	when := "in " + cmp.Or(r.Get("overlap"), "24h")
	if req.Overlap != nil && *req.Overlap == 0 {
		when = "at once"
	}

	return page.Plan{
		Title: "Rotate the key " + key.Name, Command: commandLine, Button: "Rotate key", Name: key.Name, Values: url.Values{"version": {secretVersion(key)}},
		Steps: appendUsageNote(r, key, "The key gets a new secret, which is shown once.", "Earlier secrets and their logins end "+when+"."),
	}, nil
}

func rotateKey(r *page.Request) (page.Done, error) {
	key, err := findKey(r)
	req, commandLine, formErr := rotateRequestFromForm(r)
	if err := cmp.Or(err, formErr); err != nil {
		return page.Done{}, err
	}

	// RotateKey accepts no idempotency key, so detect a resubmitted form by the version that it carries.
	if seen := r.Get("version"); seen != "" && seen != secretVersion(key) {
		return page.Done{}, serve.Errorf(serve.Conflict, "the key was rotated in the meantime: if that secret is lost, rotate it again")
	}

	key, err = pb.NewKeysClient(r.Conn).RotateKey(r.Context(), req)
	return page.Done{Message: "Rotated the key " + req.Name + ".", Command: commandLine, Secret: key.GetSecret()}, err
}

// appendUsageNote appends to steps, the lines of a confirmation page, a sentence about whether the key is in use.
func appendUsageNote(r *page.Request, k *pb.Key, steps ...string) []string {
	switch {
	case !k.Certificate && r.Principal.Name == "key:"+k.Name:
		return append(steps, "You are logged in with this key.")
	case k.LastUsedAt == nil:
		return append(steps, "No use of the key is known.")
	}
	return append(steps, "The key was last used "+page.Duration(max(r.Now.Sub(k.LastUsedAt.AsTime()), time.Second).Round(time.Second))+" ago.")
}

func revokeCommand(r *page.Request) string {
	return command(r, []string{"key", "revoke", r.Get("name")}, "certificate")
}

func planRevoke(r *page.Request) (page.Plan, error) {
	key, err := findKey(r)
	if err != nil {
		return page.Plan{}, err
	}

	return page.Plan{
		Title: "Revoke the key " + key.Name, Command: revokeCommand(r), Button: "Revoke key", Name: key.Name,
		Steps: appendUsageNote(r, key, "All nodes reject it at once, and its logins end. This cannot be undone.", "Keys that it has created stay valid."),
	}, nil
}

func revokeKey(r *page.Request) (page.Done, error) {
	key, err := pb.NewKeysClient(r.Conn).RevokeKey(r.Context(), &pb.RevokeKeyRequest{Name: r.Get("name"), Certificate: isCertificate(r)})
	return page.Done{Message: "Revoked the key " + key.GetName() + ".", Command: revokeCommand(r), To: "keys"}, err
}
