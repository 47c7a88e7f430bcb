package scsstore

import (
	"fmt"
	"runtime"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions/internal/webstore"
)

// originKey is the key under which the data of a loaded session holds its webstore.Origin. scs does not tell a store which token a new
// one replaces, but it carries the data over. The value is never stored.
const originKey = "__holdfastOrigin"

// withOrigin returns the data of a user's session with originKey added.
func (s *Store) withOrigin(session *webstore.Session) ([]byte, error) {
	deadline := time.Now().Add(s.manager.Lifetime)
	var values map[string]any
	if !session.Replaced {
		var err error
		if deadline, values, err = s.manager.Codec.Decode(session.Data); err != nil {
			return nil, fmt.Errorf("%w: decode the session data: %w", client.ErrInvalid, err)
		}
	}

	if values == nil {
		values = make(map[string]any)
	}
	values[originKey] = string(session.Origin)
	return s.manager.Codec.Encode(deadline, values)
}

// isRenewal reports whether scs is deleting a token in order to move its data to another one. scs makes the same call for a logout,
// which must end the user's session at once, so only the call stack tells them apart. A renewal that is not recognized logs the user out.
func isRenewal() bool {
	var callers [32]uintptr
	frames := runtime.CallersFrames(callers[:runtime.Callers(2, callers[:])])
	for more := true; more; {
		var frame runtime.Frame
		frame, more = frames.Next()

		method, ok := strings.CutPrefix(frame.Function, "github.com/alexedwards/scs/v2.(*SessionManager).")
		if ok && (method == "RenewToken" || method == "MergeSession") {
			return true
		}
	}
	return false
}
