// Package resp is a minimal client of the Redis protocol (RESP2) for cluster tests and benchmarks. Unlike real clients, it never
// reconnects and never resends a command, so each command reaches the server at most once.
package resp

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"strconv"
	"strings"
	"time"
)

// Command is the name of a command, followed by its arguments.
type Command []string

// Reply is a reply in a compact notation: "+OK", "-ERR text", ":7", "$value", Nil, or "*" followed by the elements of an array, each
// after a line break. The notation is unambiguous only for flat arrays and values without line breaks.
type Reply string

// Frequent replies.
const (
	OK  Reply = "+OK"
	Nil Reply = "nil"
)

// Integer returns an integer reply.
func Integer(n int64) Reply { return Reply(":" + strconv.FormatInt(n, 10)) }

// Bulk returns a bulk string reply.
func Bulk(value string) Reply { return Reply("$" + value) }

// Array returns an array reply.
func Array(elements ...Reply) Reply {
	array := Reply("*")
	for _, e := range elements {
		array += "\n" + e
	}
	return array
}

// IsError reports whether the reply is an error.
func (r Reply) IsError() bool { return strings.HasPrefix(string(r), "-") }

// Conn is a connection to a server. It is not safe for concurrent use.
type Conn struct {
	// Confirm, if set, is sent at the end of each pipeline, and must block until the pipeline's writes are replicated, as
	// "WAIT 1 0" does. Do returns no replies unless it succeeds.
	Confirm Command

	conn net.Conn
	in   *bufio.Reader
	out  []byte
}

// NewConn returns a client that uses conn.
func NewConn(conn net.Conn) *Conn { return &Conn{conn: conn, in: bufio.NewReader(conn)} }

// Close closes the connection.
func (c *Conn) Close() error { return c.conn.Close() }

// Do sends commands as one pipeline and returns their replies. If the connection breaks or the timeout expires, it returns the replies
// so far and an error. The other commands then have an unknown outcome, and the connection must be closed.
func (c *Conn) Do(timeout time.Duration, commands ...Command) ([]Reply, error) {
	if err := c.send(timeout, commands); err != nil {
		return nil, err
	}

	replies, err := c.readReplies(len(commands))
	if c.Confirm == nil {
		return replies, err
	}
	if err != nil {
		return nil, err
	}

	confirmation, err := c.readReply()
	if err != nil {
		return nil, err
	}
	if confirmation.IsError() {
		return nil, fmt.Errorf("%s: %s", c.Confirm[0], confirmation)
	}
	return replies, nil
}

func (c *Conn) send(timeout time.Duration, commands []Command) error {
	c.out = c.out[:0]
	for _, command := range commands {
		c.out = appendCommand(c.out, command)
	}
	if c.Confirm != nil {
		c.out = appendCommand(c.out, c.Confirm)
	}

	if err := c.conn.SetDeadline(time.Now().Add(timeout)); err != nil {
		return err
	}
	_, err := c.conn.Write(c.out)
	return err
}

func appendCommand(b []byte, command Command) []byte {
	b = appendLength(b, '*', len(command))
	for _, arg := range command {
		b = appendLength(b, '$', len(arg))
		b = append(b, arg...)
		b = append(b, "\r\n"...)
	}
	return b
}

func appendLength(b []byte, kind byte, n int) []byte {
	b = append(b, kind)
	b = strconv.AppendInt(b, int64(n), 10)
	return append(b, "\r\n"...)
}

// readReplies reads n replies. After an error, it returns those that were complete.
func (c *Conn) readReplies(n int) ([]Reply, error) {
	replies := make([]Reply, 0, n)
	for range n {
		reply, err := c.readReply()
		if err != nil {
			return replies, err
		}
		replies = append(replies, reply)
	}
	return replies, nil
}

func (c *Conn) readReply() (Reply, error) {
	line, err := c.in.ReadString('\n')
	if err != nil {
		return "", err
	}

	kind := line[0]
	line = strings.TrimSuffix(line, "\r\n")
	if kind == '+' || kind == '-' || kind == ':' {
		return Reply(line), nil
	}
	if kind != '$' && kind != '*' {
		return "", fmt.Errorf("malformed reply %q", line)
	}

	length, err := strconv.Atoi(line[1:])
	if err != nil {
		return "", fmt.Errorf("malformed reply %q", line)
	}
	if length < 0 {
		return Nil, nil
	}

	if kind == '*' {
		elements, err := c.readReplies(length)
		return Array(elements...), err
	}

	value := make([]byte, length+len("\r\n"))
	_, err = io.ReadFull(c.in, value)
	return Bulk(string(value[:length])), err
}
