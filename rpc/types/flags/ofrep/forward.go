package ofrep

import (
	"context"
	"encoding/json"
	"errors"
	"maps"
	"net/http"
	"time"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

const (
	forwardTopic = "flags/ofrep"
	// forwardTimeout is how long a node that has no copy of the flags yet tries to get a response from another node.
	forwardTimeout = 5 * time.Second
	// forwardRetryInterval is the delay between attempts.
	forwardRetryInterval = 100 * time.Millisecond
	// maxForwardedBytes is the maximum size of a forwarded response. Its base64 encoding must fit into a message between
	// nodes.
	maxForwardedBytes = 16 << 20
)

var (
	errNoCopy   = errors.New("the node has no copy of the flags yet")
	errTooLarge = errors.New("the node has no copy of the flags yet, and the response is too large to get from another node: try again")
)

// response is an http.ResponseWriter that records the response for another node.
type response struct {
	Status  int
	Headers http.Header
	Body    []byte
}

func (r *response) Header() http.Header    { return r.Headers }
func (r *response) WriteHeader(status int) { r.Status = status }

func (r *response) Write(p []byte) (int, error) {
	if len(r.Body) > maxForwardedBytes {
		return 0, errTooLarge
	}
	r.Body = append(r.Body, p...)
	return len(p), nil
}

// forward retries a request on other nodes until one of them responds, this node has its own copy of the flags, or forwardTimeout
// has passed.
func (h *Handler) forward(ctx context.Context, w http.ResponseWriter, req *request) {
	forwardCtx, cancel := context.WithTimeout(ctx, forwardTimeout)
	defer cancel()

	encoded, _ := json.Marshal(req) // cannot fail for this type
	for !h.sets.Ready() {
		var resp response
		if body, ok := h.node.CallAny(forwardCtx, forwardTopic, encoded); ok && json.Unmarshal(body, &resp) == nil {
			maps.Copy(w.Header(), resp.Headers)
			w.WriteHeader(resp.Status)
			_, _ = w.Write(resp.Body)
			return
		}

		if sleep.For(forwardCtx, forwardRetryInterval) != nil {
			writeError(w, http.StatusBadRequest, req.Key, eval.CodeGeneral, errNoCopy.Error()+", and reaches no node that has one: try again")
			return
		}
	}

	h.respond(ctx, w, req)
}

// serveForwarded handles a request that another node has forwarded. It never forwards the request again.
func (h *Handler) serveForwarded(encoded []byte) ([]byte, error) {
	if !h.sets.Ready() {
		return nil, errNoCopy
	}

	var req request
	if err := json.Unmarshal(encoded, &req); err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(context.Background(), forwardTimeout)
	defer cancel()

	resp := &response{Status: http.StatusOK, Headers: make(http.Header)}
	h.respond(ctx, resp, &req)
	if err := ctx.Err(); err != nil {
		return nil, err
	}

	if len(resp.Body) > maxForwardedBytes {
		resp = &response{Headers: make(http.Header)}
		writeError(resp, http.StatusBadRequest, req.Key, eval.CodeGeneral, errTooLarge.Error())
	}
	return json.Marshal(resp)
}
