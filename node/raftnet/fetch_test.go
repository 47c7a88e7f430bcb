package raftnet

import (
	"errors"
	"io"
	"testing"
)

// eofWriter fails like a pipe whose reader was closed with io.EOF.
type eofWriter struct{}

func (eofWriter) Write([]byte) (int, error) { return 0, io.EOF }

func TestFetchSucceedsOnlyIfPeerEndsStream(t *testing.T) {
	echo := func(req []byte, w io.Writer) error {
		_, err := w.Write(req)
		return err
	}

	book := &addressBook{addrs: map[string]string{}}
	a := startNode(t, book, "a", Config{})
	defer a.close()
	b := startNode(t, book, "b", Config{OnFetch: echo})
	defer b.close()

	if err := a.Fetch(t.Context(), "b", []byte("state"), io.Discard); err != nil {
		t.Errorf("Fetch() = %v, want nil", err)
	}
	if err := a.Fetch(t.Context(), "b", []byte("state"), eofWriter{}); !errors.Is(err, io.EOF) {
		t.Errorf("Fetch() with a failing writer = %v, want the writer's error", err)
	}
}
