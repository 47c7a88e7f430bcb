package main

import (
	_ "embed"
	"encoding/json"
	"io"
	"net/http"
	"net/url"

	"github.com/holdfastdb/holdfast/client/notifications"
)

//go:embed inbox.js
var inboxScript string

func serveInboxScript(w http.ResponseWriter, _ *http.Request) error {
	w.Header().Set("Content-Type", "text/javascript")
	_, err := io.WriteString(w, inboxScript)
	return err
}

// inboxTickets gives the browser short-lived tokens for its user's inbox, so that it never needs the shop's API key.
func (s *shop) inboxTickets(w http.ResponseWriter, r *http.Request) error {
	user := userOf(r)
	if user == "" {
		http.Error(w, "Please log in first.", http.StatusUnauthorized)
		return nil
	}

	full, err := s.holdfast.Notifications().CreateTicket(r.Context(), user, nil)
	if err != nil {
		return err
	}

	readOnly, err := s.holdfast.Notifications().CreateTicket(r.Context(), user, &notifications.CreateTicketOptions{ReadOnly: true})
	if err != nil {
		return err
	}

	w.Header().Set("Content-Type", "application/json")
	return json.NewEncoder(w).Encode(map[string]string{
		"url":              s.publicURL + "/api/v1/users/" + url.PathEscape(user) + "/inbox",
		"ticket":           full.Token,
		"read_only_ticket": readOnly.Token,
	})
}
