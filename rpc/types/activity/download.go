package activity

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/ticket"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
	"github.com/holdfastdb/holdfast/rpc/types/activity/store"
)

const (
	fileRoute      = "GET /api/v1/activity/{project}/files/{ticket}/{name}"
	downloadAction = "download"
	urlLifetime    = 12 * time.Hour
)

var (
	errURL      = serve.Errorf(serve.PermissionDenied, "the URL is incomplete, was changed or has expired: ask for the export again")
	errReplaced = serve.Errorf(serve.Gone, "the file was replaced: ask for the export again")
)

// keySettings holds the keys that sign export URLs. Until the cluster has such a key, the project's secret signs them.
var keySettings = func() ticket.Kind {
	kind := ticket.Settings("activity export key")
	kind.Level = fsm.IsolationLevel
	return kind
}()

// ensureKey creates the cluster's signing key if the feature level allows one. It must be called before urlOf.
func (s *service) ensureKey(ctx context.Context) error {
	if !serve.AllHaveLevel(s.env.Node, fsm.IsolationLevel) {
		return nil
	}
	return s.tickets.EnsureKey(ctx)
}

// rotateSigningKey implements serve.Service.RotateSigningKey. If there are projects but no signing key yet, it creates one
// first, so that the rotation can revoke the URLs that were signed with project secrets.
func (s *service) rotateSigningKey(ctx context.Context, revokePrevious bool) (rotated bool, _ error) {
	if s.projects.Cap().Used() > 0 {
		if err := s.ensureKey(ctx); err != nil {
			return false, err
		}
	}
	return s.tickets.Rotate(ctx, revokePrevious)
}

// sign returns the ticket for a file. It appends the project's id to the ticket's action, because all projects share the signing keys.
func (s *service) sign(p *project.Project, t ticket.Ticket) string {
	if !s.tickets.HasKey() {
		return ticket.Sign(p.Secret(), t)
	}
	t.Action += string(p.ID())
	return s.tickets.Sign(t)
}

// verify checks a ticket produced by sign. It treats the project's secret as the oldest signing key, which is accepted until a
// rotation revokes the previous keys.
func (s *service) verify(p *project.Project, text string) (ticket.Ticket, error) {
	t, err := s.tickets.Verify(Area, downloadAction+string(p.ID()), text)
	if errors.Is(err, ticket.ErrInvalid) && !s.tickets.HasRevoked() {
		return ticket.Verify(p.Secret(), Area, downloadAction, text, s.tickets.Now())
	}
	return t, err
}

// urlOf returns the signed URL of a file. Without --public-url, the URL uses the host that the REST request was sent to.
func (s *service) urlOf(ctx context.Context, p *project.Project, f exportFile) string {
	base := s.env.Web.PublicURL
	if scheme, host := serve.Origin(ctx); host != "" && !s.env.Web.PublicURLGiven {
		base = scheme + "://" + host
	}

	details := []string{strconv.Itoa(f.partition), fmt.Sprint(f.Bytes), fmt.Sprint(f.applied)}
	signed := s.sign(p, ticket.Ticket{Area: Area, Action: downloadAction, Name: string(f.Blob), Details: details, Expires: serve.Now(s.env.Node).Add(urlLifetime)})
	return base + "/api/v1/activity/" + url.PathEscape(p.Settings.Project) + "/files/" + signed + "/" + f.name
}

// download serves fileRoute.
func (s *service) download(w http.ResponseWriter, r *http.Request) error {
	ctx := r.Context()
	p, err := s.projects.Find(ctx, r.PathValue("project"))
	if kind := serve.KindOf(err); kind == serve.NotFound || kind == serve.Invalid {
		return errURL // unauthenticated clients must not learn which projects exist
	}
	if err != nil {
		return err
	}

	t, err := s.verify(p, r.PathValue("ticket"))
	if err != nil {
		return errURL
	}

	// The ticket is signed, so its details are as urlOf formatted them and parsing cannot fail.
	partition, _ := strconv.Atoi(t.Details[0])
	size, _ := strconv.ParseInt(t.Details[1], 10, 64)
	applied, _ := strconv.ParseUint(t.Details[2], 10, 64)
	if err := serve.Trust(ctx, &access.Principal{Name: "export:" + string(p.ID()), Public: true}); err != nil {
		return err
	}

	blob := []byte(t.Name)
	listed, err := store.Do[state.Listed](ctx, s.store, machine.OpFiles, &state.List{Partition: p.Partitions[partition], Only: [][]byte{blob}})
	if err != nil {
		return err
	}

	// A file that was replaced by a merge stays readable for a while, but one that may contain an erased user must not.
	if len(listed.Files) == 0 && listed.Partition.Applied != applied {
		return errReplaced
	}
	return s.send(w, r, blob, size)
}

func (s *service) send(w http.ResponseWriter, r *http.Request, blob []byte, size int64) error {
	download, err := s.downloads.Open(r.Context())
	if err != nil {
		return err
	}
	defer download.Close()

	content := download.Section(blob, size)
	// Read one byte first to detect a missing blob, because once the response has started, an error can only truncate it.
	switch _, err := content.ReadAt(make([]byte, 1), 0); {
	case serve.CodeOf(err) == fsm.NotFound:
		return errReplaced
	case err != nil:
		return err
	}
	if strings.Contains(r.Header.Get("Range"), ",") { // ignore multiple ranges, each of which would read a whole block
		r.Header.Del("Range")
	}
	w.Header().Set("Content-Type", "application/vnd.apache.parquet")
	w.Header().Set("Etag", `"`+hex.EncodeToString(blob)+`"`)
	blobs.ServeContent(w, r, time.Time{}, content)
	return nil
}
