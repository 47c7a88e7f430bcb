package store

import (
	"cmp"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// ID identifies a flag set.
type ID struct{ Project, Env string }

const maxNameBytes = 64

// ParseID checks the names of a project and an environment. An empty env means "default".
func ParseID(project, env string) (ID, error) {
	id := ID{project, cmp.Or(env, "default")}
	if err := cmp.Or(checkName("project", id.Project), checkName("env", id.Env)); err != nil {
		return ID{}, err
	}
	return id, nil
}

func checkName(what, name string) error {
	ok := name != "" && len(name) <= maxNameBytes
	for i, c := range name {
		ok = ok && ((c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z') || (c >= '0' && c <= '9') || (i > 0 && strings.ContainsRune("._-", c)))
	}

	if !ok {
		return serve.Invalidf("%s %.80q: use 1 to %d letters, digits, dots, dashes and underscores, beginning with a letter or digit", what, name, maxNameBytes)
	}
	return nil
}

// String returns PROJECT/ENV. The set is stored under this name.
func (id ID) String() string { return id.Project + "/" + id.Env }

// idOf is the inverse of ID.String. It does not validate the name.
func idOf(stored string) ID {
	project, env, _ := strings.Cut(stored, "/")
	return ID{project, env}
}

func (id ID) compare(other ID) int {
	return cmp.Or(strings.Compare(id.Project, other.Project), strings.Compare(id.Env, other.Env))
}

// template returns the ID of the hidden set that holds the settings for new environments of the project.
func (id ID) template() ID { return ID{Project: id.Project} }

// storedName returns the name under which an item is stored.
func storedName(n eval.Name) string { return string(n.Kind) + "/" + n.Key }

// nameOf is the inverse of storedName.
func nameOf(stored string) eval.Name {
	kind, key, _ := strings.Cut(stored, "/")
	return eval.Name{Kind: eval.Kind(kind), Key: key}
}

// itemRequest is a request for one flag or segment.
type itemRequest interface {
	GetProject() string
	GetEnv() string
	GetKey() string
}

// parseTarget validates and returns the set and the item specified in a request.
func parseTarget(req itemRequest, kind eval.Kind) (ID, eval.Name, error) {
	id, err := ParseID(req.GetProject(), req.GetEnv())
	if err == nil && req.GetKey() == "" {
		err = serve.Invalidf("the key of the %s is missing", kind)
	}
	return id, eval.Name{Kind: kind, Key: req.GetKey()}, cmp.Or(err, serve.CheckText("key", req.GetKey()))
}

func notFound(id ID, name eval.Name) error {
	return fsm.Errorf(fsm.NotFound, "%s has no %s %q", id, name.Kind, name.Key)
}
