package gorillastore

import (
	"net/http"

	gorilla "github.com/gorilla/sessions"

	"github.com/holdfastdb/holdfast/client/sessions/internal/webstore"
)

// originOf returns the variable in which a request remembers the origin of a session. It is kept in gorilla's registry, which all
// copies of the request share, so that it does not show up among the application's values.
func originOf(r *http.Request, session *gorilla.Session) *webstore.Origin {
	holder, err := gorilla.GetRegistry(r).Get(requestStore{}, "holdfast-origins")
	if err != nil {
		panic(err) // only for an invalid name
	}

	origin, ok := holder.Values[session].(*webstore.Origin)
	if !ok {
		origin = new(webstore.Origin)
		holder.Values[session] = origin
	}
	return origin
}

// requestStore is a gorilla.Store whose sessions last for one request.
type requestStore struct{}

func (s requestStore) Get(r *http.Request, name string) (*gorilla.Session, error) {
	return gorilla.GetRegistry(r).Get(s, name)
}

func (s requestStore) New(_ *http.Request, name string) (*gorilla.Session, error) {
	return gorilla.NewSession(s, name), nil
}

func (requestStore) Save(*http.Request, http.ResponseWriter, *gorilla.Session) error { return nil }
