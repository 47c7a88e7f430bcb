package main

import (
	"net/http"
	"regexp"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/httpsession"
)

// validName matches user names and order IDs that are valid in every data type.
var validName = regexp.MustCompile(`^[\pL\pN][\pL\pN._@-]{0,39}$`)

// userOf returns the logged-in user, or "" for an anonymous visitor.
func userOf(r *http.Request) string {
	if session, ok := httpsession.FromContext(r.Context()); ok {
		return session.UserID
	}
	return ""
}

// logIn accepts any user name without authentication. A real shop would check a password first.
func (s *shop) logIn(w http.ResponseWriter, r *http.Request) error {
	user := r.FormValue("user")
	if !validName.MatchString(user) {
		return client.ErrInvalid
	}

	ip, device := s.guard.Origin(r)
	tokens, err := s.holdfast.Sessions().Create(r.Context(), user, &sessions.CreateOptions{IP: ip, Device: device})
	if err != nil {
		return err
	}

	s.guard.SetCookie(w, tokens)
	goHome(w, r)
	return nil
}

func (s *shop) logOut(w http.ResponseWriter, r *http.Request) error {
	if err := s.guard.Logout(w, r, nil); err != nil {
		return err
	}
	goHome(w, r)
	return nil
}

func goHome(w http.ResponseWriter, r *http.Request) { http.Redirect(w, r, "/", http.StatusSeeOther) }
