// Package ofrep serves the OpenFeature Remote Evaluation Protocol (OFREP) from the node's copy of the flags.
//
// It avoids the statuses 429 and 5xx, because after a single 429, some providers return the defaults of all flags for a
// while. A request that the node cannot serve at the moment gets status 400 with the code GENERAL.
package ofrep

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/sse"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

const (
	flagsPath  = "/ofrep/v1/evaluate/flags"
	eventsPath = "/ofrep/v1/sse"

	// maxBodyBytes is the maximum size of a request. It is small enough for every connection to buffer one.
	maxBodyBytes = 64 << 10
	// A body larger than smallBodyBytes must reserve memory from the budget, because its parsed form takes up to
	// parseExpansion times its size.
	smallBodyBytes, parseExpansion = 2 << 10, 40
	// revisionTimeout is how long a refetch waits for a revision that another node has announced.
	revisionTimeout = time.Second
)

// Protocol declares OFREP to the node's HTTP server.
var Protocol = &serve.Protocol{
	Name: "OFREP", PlainNames: true,
	Prefix: "/ofrep/",
	NotReady: func(w http.ResponseWriter, r *http.Request, err error) {
		if r.URL.Path == eventsPath {
			sse.Start(w) // browsers reconnect after a stream has ended, but not after an error
			return
		}
		key, _ := keyOf(r)
		writeError(w, http.StatusBadRequest, key, eval.CodeGeneral, err.Error())
	},
	Deny: deny,
}

// deny writes an authentication error (401) or an authorization error (403).
func deny(w http.ResponseWriter, r *http.Request, err error) {
	status := http.StatusForbidden
	if serve.KindOf(err) == serve.Unauthenticated {
		status = http.StatusUnauthorized
	}
	key, _ := keyOf(r)
	writeError(w, status, key, eval.CodeGeneral, err.Error())
}

// authorizeSet returns the ID of the flag set identified by selector. If the selector is invalid or access is denied, it writes an
// error response and returns false.
func authorizeSet(w http.ResponseWriter, r *http.Request, selector string) (store.ID, bool) {
	id, err := store.ParseSelector(store.SelectorOrDefault(r.Context(), selector))
	if err != nil {
		key, _ := keyOf(r)
		writeError(w, http.StatusBadRequest, key, eval.CodeGeneral, err.Error())
	} else if err = serve.Allow(r.Context(), id.String()); err != nil {
		deny(w, r, err)
	}
	return id, err == nil
}

// Sets is the part of store.Store that OFREP uses.
type Sets interface {
	Set(store.ID) (set *eval.Set, changed <-chan struct{})
	Ready() bool
	Now() time.Time
}

// Node is the part of serve.Node that OFREP uses.
type Node interface {
	Topology() *catalog.Topology
	CallAny(ctx context.Context, topic string, request []byte) (resp []byte, ok bool)
	HandleGather(topic string, handler func(request []byte) ([]byte, error))
}

// Handler serves the paths of Protocol.
type Handler struct {
	node       Node
	sets       Sets
	countUsage func(id store.ID, key, variant string)
}

// New returns a handler, and registers it for the requests that other nodes forward.
// The handler calls count for each result that it serves for an existing flag, for usage statistics.
func New(node Node, sets Sets, count func(id store.ID, key, variant string)) *Handler {
	h := &Handler{node: node, sets: sets, countUsage: count}
	node.HandleGather(forwardTopic, h.serveForwarded)
	return h
}

// request is an evaluation request. Nodes forward it as JSON.
type request struct {
	Selector string
	// Key is the flag to evaluate. It is empty in a bulk evaluation of all flags.
	Key         string
	Body        []byte
	IfNoneMatch string
	// Revision is the flag set revision announced by the server-sent event that triggered this refetch, or 0.
	Revision uint32
}

// keyOf returns the flag key in the path, and reports whether the path is an evaluation endpoint (single or bulk).
func keyOf(r *http.Request) (key string, ok bool) {
	if key, ok := strings.CutPrefix(r.URL.Path, flagsPath+"/"); ok {
		return key, true
	}
	return "", r.URL.Path == flagsPath
}

func (h *Handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	key, isEvaluation := keyOf(r)
	method := http.MethodGet
	if isEvaluation {
		method = http.MethodPost
	}

	switch {
	case !isEvaluation && r.URL.Path != eventsPath:
		writeError(w, http.StatusNotFound, "", eval.CodeGeneral, "unknown path: use "+flagsPath)
	case r.Method != method:
		w.Header().Set("Allow", method)
		writeError(w, http.StatusMethodNotAllowed, key, eval.CodeGeneral, "wrong method: use "+method)
	case isEvaluation:
		h.serveEvaluation(w, r, key)
	default:
		h.serveEvents(w, r)
	}
}

func (h *Handler) serveEvaluation(w http.ResponseWriter, r *http.Request, key string) {
	id, ok := authorizeSet(w, r, r.Header.Get(store.SelectorHeader))
	if !ok {
		return
	}

	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxBodyBytes))
	if errors.As(err, new(*http.MaxBytesError)) {
		err = fmt.Errorf("it has more than %d bytes", maxBodyBytes)
	}
	if err != nil {
		writeError(w, http.StatusBadRequest, key, eval.CodeInvalidContext, "cannot read the body: "+err.Error())
		return
	}

	if err := serve.CheckCredential(r.Context()); err != nil {
		deny(w, r, err)
		return
	}

	if len(body) > smallBodyBytes {
		if err := budget.FromContext(r.Context()).Reserve(r.Context(), parseExpansion*int64(len(body))); err != nil {
			writeError(w, http.StatusBadRequest, key, eval.CodeGeneral, err.Error())
			return
		}
	}

	req := &request{
		Selector: id.Selector(), Key: key, Body: body,
		IfNoneMatch: strings.Join(r.Header.Values("If-None-Match"), ","),
	}

	if revision, err := strconv.ParseUint(r.URL.Query().Get("flagConfigEtag"), 10, 32); err == nil {
		req.Revision = uint32(revision)
	}

	if h.sets.Ready() {
		h.respond(r.Context(), w, req)
		return
	}

	h.forward(r.Context(), w, req)
}

// setAt waits up to revisionTimeout for a set to reach a revision, and returns the set. Behind a load balancer, a refetch can
// reach a different node than the one that sent the event.
func (h *Handler) setAt(ctx context.Context, id store.ID, revision uint32) *eval.Set {
	set, changed := h.sets.Set(id)
	if set.Revision() >= revision {
		return set
	}

	ctx, cancel := context.WithTimeout(ctx, revisionTimeout)
	defer cancel()

	for set.Revision() < revision && ctx.Err() == nil {
		select {
		case <-changed:
			set, changed = h.sets.Set(id)
		case <-ctx.Done():
		}
	}
	return set
}
