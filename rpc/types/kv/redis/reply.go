package redis

import (
	"bufio"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/kv"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// replyError is an error in the wording of the protocol. Its first word is the code that clients match on.
type replyError string

func (e replyError) Error() string { return string(e) }

func errorf(format string, args ...any) error { return replyError(fmt.Sprintf(format, args...)) }

const (
	errSyntax     = replyError("ERR syntax error")
	errNotInteger = replyError("ERR value is not an integer or out of range")
)

func arityError(name string) error {
	return errorf("ERR wrong number of arguments for '%s' command", name)
}

// errorText returns the reply for an error. It never uses a code that clients retry by themselves, such as TRYAGAIN or LOADING,
// not even for a command without effect: go-redis would repeat the whole pipeline, including the commands that have succeeded.
func errorText(err error) string {
	if text, ok := errors.AsType[replyError](err); ok {
		return string(text)
	}

	switch {
	case errors.Is(err, fsm.ErrOutcomeUnknown):
		return "ERR outcome unknown: the command may have been executed"
	case isOutOfSpace(err):
		return "OOM command not allowed: " + err.Error()
	}
	return "ERR not executed: " + err.Error()
}

func isOutOfSpace(err error) bool {
	return serve.KindOf(err) == serve.DiskFull || (serve.CodeOf(err) == fsm.Exhausted && err.Error() == state.OverQuota)
}

// writer encodes replies. Its methods ignore errors, because the bufio.Writer keeps the first one and returns it from Flush.
type writer struct {
	out *bufio.Writer
	// version is the version of the protocol, 2 or 3.
	version int
}

func (w *writer) raw(text string) { _, _ = w.out.WriteString(text) }

// header writes a type's character and a number, which is all of an integer and the start of most other types.
func (w *writer) header(kind byte, n int64) {
	line := strconv.AppendInt(append(w.out.AvailableBuffer(), kind), n, 10)
	_, _ = w.out.Write(append(line, '\r', '\n'))
}

func (w *writer) integer(n int64) { w.header(':', n) }

func (w *writer) array(length int) { w.header('*', int64(length)) }

// dictionary begins a map, which RESP2 represents as an array of keys and values.
func (w *writer) dictionary(pairs int) {
	if w.version == 2 {
		w.array(2 * pairs)
	} else {
		w.header('%', int64(pairs))
	}
}

func (w *writer) status(text string) {
	w.raw("+")
	w.raw(text)
	w.raw("\r\n")
}

func (w *writer) bulk(value []byte) {
	w.header('$', int64(len(value)))
	_, _ = w.out.Write(value)
	w.raw("\r\n")
}

func (w *writer) text(value string) { w.bulk([]byte(value)) }

// verbatim writes a text that redis-cli prints without quoting.
func (w *writer) verbatim(text string) {
	if w.version == 2 {
		w.text(text)
		return
	}

	w.header('=', int64(len("txt:")+len(text)))
	w.raw("txt:" + text + "\r\n")
}

func (w *writer) null() {
	if w.version == 2 {
		w.raw("$-1\r\n")
	} else {
		w.raw("_\r\n")
	}
}

// withoutNewlines keeps an error that quotes the client's input from ending early.
var withoutNewlines = strings.NewReplacer("\r", " ", "\n", " ")

func (w *writer) fail(text string) { w.raw("-" + withoutNewlines.Replace(text) + "\r\n") }
