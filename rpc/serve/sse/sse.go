// Package sse writes server-sent events.
package sse

import (
	"fmt"
	"io"
	"net/http"
	"time"
)

// HeartbeatInterval is the maximum interval between two writes to a stream. Proxies close connections that are idle for longer.
const HeartbeatInterval = 20 * time.Second

// writeTimeout is how long a write may block before the stream of a client that has stopped reading is closed.
const writeTimeout = 10 * time.Second

// Stream is an HTTP response that carries server-sent events. Write errors are reported by Flush.
type Stream struct {
	w       http.ResponseWriter
	control *http.ResponseController
}

// Start begins an event stream on w. The stream is exempt from the server's read and write timeouts.
func Start(w http.ResponseWriter) *Stream {
	s := &Stream{w, http.NewResponseController(w)}
	_ = s.control.SetReadDeadline(time.Time{}) // fails only if w does not support deadlines
	w.Header().Set("Content-Type", "text/event-stream")
	w.Header().Set("X-Accel-Buffering", "no") // disables response buffering in nginx
	s.write("retry: 2000\n\n")
	return s
}

// Send writes an event of the type "message". data must have no line break.
func (s *Stream) Send(id uint64, data string) { s.SendTyped("message", id, data) }

// SendTyped is like Send for another event type, which reaches only the client's listeners for that type.
func (s *Stream) SendTyped(eventType string, id uint64, data string) {
	s.write(fmt.Sprintf("id: %d\nevent: %s\ndata: %s\n\n", id, eventType, data))
}

// SendHeartbeat writes a comment, which keeps the connection open.
func (s *Stream) SendHeartbeat() { s.write(": heartbeat\n\n") }

func (s *Stream) write(text string) {
	_ = s.control.SetWriteDeadline(time.Now().Add(HeartbeatInterval + writeTimeout))
	_, _ = io.WriteString(s.w, text)
}

// Flush sends the buffered events. An error means that the connection is no longer usable.
func (s *Stream) Flush() error { return s.control.Flush() }
