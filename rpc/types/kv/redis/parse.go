package redis

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	state "github.com/holdfastdb/holdfast/fsm/types/kv"
)

const (
	// Input beyond these limits is a protocol error. Those for unauthenticated clients are the same as in Redis.
	maxLineBytes                                    = 64 << 10
	maxArgs, maxArgBytes                            = 1 << 20, 512 << 20
	maxUnauthenticatedArgs, maxUnauthenticatedBytes = 10, 16 << 10

	// maxRequestMemory limits request.memory. argMemory estimates what an argument needs besides two copies of its bytes.
	maxRequestMemory = 16 << 20
	argMemory        = 256
)

// protocolError is malformed input. The next command cannot be found after it, so the connection is closed.
type protocolError string

func (e protocolError) Error() string { return "ERR Protocol error: " + string(e) }

// errHTTP means that a web page may be making a browser send commands in the body of a request (cross-protocol scripting).
var errHTTP = errors.New("an HTTP request on the Redis port")

var (
	errValueTooLarge   = replyError(fmt.Sprintf("ERR string exceeds maximum allowed size (%d bytes)", pb.MaxValueBytes))
	errCommandTooLarge = replyError("ERR the command is too large: send its keys in several commands")
)

// request is a command as the client sent it.
type request struct {
	args [][]byte
	// memory is the number of bytes that the parser has reserved for the request.
	memory int
	// err is why the parser has discarded some of the arguments.
	err error
}

// parser reads commands, which are arrays of strings or inline commands. There are no nested values, so it does not recurse.
type parser struct {
	in *bufio.Reader
	// reserve is called before memory is allocated for an argument.
	reserve func(bytes int) error
}

// next reads one command, which may have no arguments. A command that is too large is skipped and gets request.err. After an error,
// which is a protocolError, errHTTP or that of the input, the parser cannot continue.
func (p *parser) next(isAuthenticated bool) (req request, err error) {
	line, err := p.readLine()
	if err != nil {
		return req, err
	}

	if count, isArray := bytes.CutPrefix(line, []byte("*")); isArray {
		err = p.readArray(&req, count, isAuthenticated)
	} else {
		err = p.splitInline(&req, line, isAuthenticated)
	}
	return req, err
}

// readLine returns a line without its ending. It is valid until the next read.
func (p *parser) readLine() ([]byte, error) {
	line, err := p.in.ReadSlice('\n')

	var long []byte
	for errors.Is(err, bufio.ErrBufferFull) {
		if long = append(long, line...); len(long) >= maxLineBytes {
			return nil, protocolError("too big inline request")
		}
		line, err = p.in.ReadSlice('\n')
	}
	if err != nil {
		return nil, err
	}

	if long != nil {
		line = append(long, line...)
	}
	return bytes.TrimSuffix(line[:len(line)-1], []byte("\r")), nil
}

func (p *parser) readArray(req *request, header []byte, isAuthenticated bool) error {
	count, ok := state.ParseInteger(header)
	switch {
	case !ok || count > maxArgs:
		return protocolError("invalid multibulk length")
	case count > maxUnauthenticatedArgs && !isAuthenticated:
		return protocolError("unauthenticated multibulk length")
	}

	req.args = make([][]byte, 0, min(max(count, 0), 8))
	for range count {
		if err := p.readArg(req, isAuthenticated); err != nil {
			return err
		}
	}
	return nil
}

func (p *parser) readArg(req *request, isAuthenticated bool) error {
	line, err := p.readLine()
	if err != nil {
		return err
	}

	header, isString := bytes.CutPrefix(line, []byte("$"))
	if !isString {
		return protocolError(fmt.Sprintf("expected '$', got '%s'", line[:min(len(line), 1)]))
	}

	size, ok := state.ParseInteger(header)
	switch {
	case !ok || size < 0 || size > maxArgBytes:
		return protocolError("invalid bulk length")
	case size > maxUnauthenticatedBytes && !isAuthenticated:
		return protocolError("unauthenticated bulk length")
	}

	if p.admit(req, int(size)) {
		arg := make([]byte, size)
		req.args = append(req.args, arg)
		_, err = io.ReadFull(p.in, arg)
	} else {
		_, err = p.in.Discard(int(size))
	}
	if err != nil {
		return err
	}

	end, err := p.in.Peek(2)
	if err != nil {
		return err
	}
	if string(end) != "\r\n" {
		return protocolError("invalid CRLF in request")
	}

	_, err = p.in.Discard(2)
	return err
}

// admit reserves the memory for one more argument. If it returns false, it has set req.err.
func (p *parser) admit(req *request, size int) bool {
	memory := 2*size + argMemory
	switch {
	case req.err != nil:
	case size > pb.MaxValueBytes:
		req.err = errValueTooLarge
	case req.memory+memory > maxRequestMemory:
		req.err = errCommandTooLarge
	default:
		req.err = p.reserve(memory)
	}

	if req.err == nil {
		req.memory += memory
	}
	return req.err == nil
}

const spaces = " \t\r\n\v\f"

// splitInline parses a command that was typed as one line, with the quoting of a shell.
func (p *parser) splitInline(req *request, line []byte, isAuthenticated bool) error {
	for line = bytes.TrimLeft(line, spaces); len(line) > 0; line = bytes.TrimLeft(line, spaces) {
		word, rest, ok := cutWord(line)
		switch {
		case !ok:
			return protocolError("unbalanced quotes in request")
		case !isAuthenticated && (len(req.args) == maxUnauthenticatedArgs || len(word) > maxUnauthenticatedBytes):
			return protocolError("too big unauthenticated inline request")
		}

		if p.admit(req, len(word)) {
			req.args = append(req.args, word)
		}
		line = rest
	}

	if isHTTP(req.args) {
		return errHTTP
	}
	return nil
}

// isHTTP reports whether an inline command is the first line of an HTTP request, or its Host header.
func isHTTP(args [][]byte) bool {
	if len(args) == 3 && bytes.HasPrefix(args[1], []byte("/")) && bytes.HasPrefix(args[2], []byte("HTTP/")) {
		return true
	}
	return len(args) > 0 && (is(args[0], "post") || is(args[0], "host:"))
}

// cutWord returns a copy of the first word of a line, without its quotes. ok is false if a quote is not closed.
func cutWord(line []byte) (word, rest []byte, ok bool) {
	word = []byte{}
	var quote byte // the open quote, or 0

	for len(line) > 0 {
		c, size := line[0], 1
		switch {
		case quote == 0 && strings.IndexByte(spaces, c) >= 0:
			return word, line, true
		case quote == 0 && (c == '"' || c == '\''):
			quote = c
		case quote != 0 && c == quote:
			quote = 0
		case quote == '"' && c == '\\' && len(line) > 1:
			c, size = unescape(line)
			word = append(word, c)
		case quote == '\'' && bytes.HasPrefix(line, []byte(`\'`)):
			size = 2
			word = append(word, '\'')
		default:
			word = append(word, c)
		}
		line = line[size:]
	}

	return word, nil, quote == 0
}

// unescape decodes the backslash sequence at the start of text, which has at least two bytes.
func unescape(text []byte) (c byte, size int) {
	if len(text) >= 4 && text[1] == 'x' {
		if value, err := strconv.ParseUint(string(text[2:4]), 16, 8); err == nil {
			return byte(value), 4
		}
	}

	if i := strings.IndexByte("nrtba", text[1]); i >= 0 {
		return "\n\r\t\b\a"[i], 2
	}
	return text[1], 2
}

// lower returns an argument in lower case. Unlike bytes.ToLower, it changes only ASCII letters. It returns "" for an argument that is too
// long to be a keyword.
func lower(arg []byte) string {
	var word [16]byte
	if len(arg) > len(word) {
		return ""
	}

	for i, c := range arg {
		if c >= 'A' && c <= 'Z' {
			c += 'a' - 'A'
		}
		word[i] = c
	}
	return string(word[:len(arg)])
}

// is reports whether an argument is the given lower-case keyword, in any case.
func is(arg []byte, keyword string) bool { return lower(arg) == keyword }
