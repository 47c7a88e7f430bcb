package redis

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"time"

	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/kv"
)

const (
	// bufferBytes is the size of a connection's input buffer, and of its output buffer.
	bufferBytes = 8 << 10
	// A batch is executed once it has maxBatchCommands, or needs maxBatchMemory bytes, even if more commands have arrived.
	maxBatchCommands = fsm.MaxOps
	maxBatchMemory   = 1 << 20
)

const (
	errNoAuth    = replyError("NOAUTH Authentication required.")
	errWrongPass = replyError("WRONGPASS invalid username-password pair or user is disabled.")
	errRevoked   = replyError("NOAUTH the API key has expired or was revoked")
	// errNotServing is sent before anything is read, so clients may retry it, and do.
	errNotServing = replyError("LOADING this node is not ready: connect to another one")
)

// conn is a client connection. Only interrupt may be called from another goroutine than serve's.
type conn struct {
	server *server
	client serve.PasswordClient
	socket *socket
	memory memory
	parser parser
	writer writer

	baseContext context.Context   // carries the client's address
	ctx         context.Context   // also carries the principal
	principal   *access.Principal // nil until the client has authenticated
	account     access.Account
	password    string

	id          int64
	name        []byte
	database    int
	transaction *transaction // nil outside MULTI

	// The batch: commands that have no reply yet, and their calls.
	pending     []pending
	calls       []*call
	batchMemory int

	inCommand       bool      // the parser has read a part of a command
	commandDeadline time.Time // for the rest of that command; zero until the parser has had to wait
	// halted is set after an unknown outcome. No more calls are sent, because they could overtake the one that is still on its way.
	halted bool
	// quitting makes the connection close after the pending replies.
	quitting bool
}

func newConn(ctx context.Context, s *server, raw net.Conn) *conn {
	c := &conn{server: s, client: s.Client(raw), id: s.lastID.Add(1)}
	c.baseContext = peer.NewContext(ctx, &peer.Peer{Addr: raw.RemoteAddr()})
	c.ctx = c.baseContext
	c.account = access.AccountOf(c.ctx)
	c.memory.reservation = s.Budget.NewReservation(c.account)
	c.socket = newSocket(raw, &c.memory)

	c.parser = parser{in: bufio.NewReaderSize(c, bufferBytes), reserve: func(n int) error { return c.memory.take(c.ctx, n) }}
	c.writer = writer{out: bufio.NewWriterSize(c.socket, bufferBytes), version: 2}
	return c
}

// interrupt closes the connection once the commands that it has read have their replies.
func (c *conn) interrupt() { c.socket.interrupt() }

func (c *conn) serve() {
	defer c.memory.reservation.Release()
	defer func() { _ = c.socket.Close() }()

	if c.server.Serving() != nil {
		c.quit(errNotServing)
	} else {
		_ = c.authenticate("") // succeeds if the port needs no password, or the client has a certificate
	}

	for !c.quitting {
		req, err := c.readCommand()
		if malformed, ok := errors.AsType[protocolError](err); ok {
			c.quit(replyError(malformed.Error()))
			break
		}
		if err != nil {
			return
		}

		c.handle(req)
		if len(c.pending) >= maxBatchCommands || c.batchMemory >= maxBatchMemory {
			c.flush()
		}
	}

	c.flush()
}

func (c *conn) readCommand() (request, error) {
	c.inCommand = false
	if _, err := c.parser.in.Peek(1); err != nil {
		return request{}, err
	}

	c.inCommand = true
	c.commandDeadline = time.Time{}
	return c.parser.next(c.principal != nil)
}

// Read is the input of the parser. It executes the batch before it waits for the client, who may be waiting for the replies.
func (c *conn) Read(p []byte) (int, error) {
	// A pipeline that is larger than the buffer usually continues at once.
	if c.inCommand && len(c.pending) > 0 {
		if n, _ := c.socket.readBy(time.Now().Add(gatherWait), p); n > 0 { // the read below returns a lasting error again
			return n, nil
		}
	}

	c.flush()
	if c.quitting || c.halted {
		return 0, io.EOF
	}

	if !c.inCommand {
		return c.socket.readBy(time.Time{}, p)
	}
	if c.commandDeadline.IsZero() {
		c.commandDeadline = time.Now().Add(transferTimeout)
	}
	return c.socket.readBy(c.commandDeadline, p)
}

// quit replies with an error, and closes the connection.
func (c *conn) quit(err error) {
	c.enqueue(failure(err), 0)
	c.quitting = true
}

// handle adds a command to the batch, or to the open transaction.
func (c *conn) handle(req request) {
	if len(req.args) == 0 && req.err == nil {
		return
	}

	if !c.isStillAuthenticated() {
		c.quit(errRevoked)
		return
	}

	cmd, p, err := c.plan(req)
	switch {
	case err != nil:
		c.enqueue(c.reject(cmd, err), req.memory)
	case c.transaction != nil && cmd.inMulti == queued:
		c.queue(p, req.memory)
	default:
		c.enqueue(p, req.memory)
	}

	if p.isBarrier && c.transaction == nil {
		c.flush()
	}
}

// plan looks up, parses and authorizes a command. An error is one that also discards a transaction. As in Redis, invalid options
// are not: their plan replies with the error.
func (c *conn) plan(req request) (*command, plan, error) {
	if req.err != nil {
		return nil, plan{}, req.err
	}

	cmd, err := lookUp(req.args)
	switch {
	case c.principal == nil && (cmd == nil || !cmd.beforeAuth):
		return cmd, plan{}, errNoAuth
	case err != nil:
		return cmd, plan{}, err
	case c.transaction != nil && cmd.inMulti == forbidden:
		return cmd, plan{}, errorf("ERR Command '%s' not allowed inside a transaction", cmd.name)
	}

	if err := cmd.checkKeys(req.args); err != nil {
		return cmd, plan{}, err
	}

	p, err := cmd.plan(c, req.args)
	if err != nil {
		return cmd, failure(err), nil
	}
	return cmd, p, c.authorize(p.actions)
}

// authenticate makes the connection act as the principal of a password. After an error, it keeps its previous principal.
func (c *conn) authenticate(password string) error {
	c.flush() // the pending commands belong to the previous principal

	if len(password) > maxUnauthenticatedBytes { // the connection keeps it outside the budget, and spaces can pad a valid key
		return errWrongPass
	}

	p, err := c.client.Authenticate(c.ctx, password)
	switch kind := serve.KindOf(err); {
	case err == nil:
	case serve.IsDenial(err), kind == serve.Exhausted: // the latter follows too many failed attempts
		return errWrongPass
	default:
		return err
	}

	// Anonymous grants for other areas, such as read:cluster for Prometheus, must not keep a client from being asked for its password.
	if password == "" && !p.MaySome(serve.Read, kv.Area) {
		return errWrongPass
	}

	c.ctx = access.With(c.baseContext, p)
	c.principal = p
	c.password = password
	c.account = access.AccountOf(c.ctx)
	c.memory.reservation.MoveTo(c.account)
	return nil
}

// isStillAuthenticated returns false if the connection's credential is no longer accepted. If only its grants have changed, the
// connection continues with the new ones.
func (c *conn) isStillAuthenticated() bool {
	if c.principal == nil || c.principal.Valid == nil || c.principal.Valid() {
		return true
	}

	if c.transaction != nil { // its commands were authorized with the old grants
		c.transaction.isDoomed = true
	}
	return c.authenticate(c.password) == nil
}

func (c *conn) authorize(actions []*pb.Action) error {
	for _, a := range actions {
		role := serve.Write
		if a.Kind == pb.Action_READ {
			role = serve.Read
		}

		if !c.principal.May(role, kv.Area, a.Key) {
			c.auditDenial(a)
			return c.denial("access a key", role)
		}
	}
	return nil
}

// denial returns the error for a missing grant. It does not name the key, because applications log their errors.
func (c *conn) denial(activity string, role access.Role) error {
	if c.principal.Name == access.AnonymousName {
		return errNoAuth
	}
	return errorf("NOPERM No permissions to %s: it needs the grant %s:%s", activity, role, kv.Area)
}

// auditDenial reports an action for which the client lacks the grant to the audit log, as the equivalent gRPC request. Allowed actions
// are the traffic of applications, and are not recorded.
func (c *conn) auditDenial(a *pb.Action) {
	report := func(method string, req proto.Message) {
		_ = c.server.Local.Observe(c.ctx, method, a.Key, req, func() error { return nil }) // the caller knows the error
	}

	switch a.Kind {
	case pb.Action_READ:
		report(pb.KV_Get_FullMethodName, &pb.GetRequest{Key: a.Key})
	case pb.Action_SET:
		report(pb.KV_Set_FullMethodName, &pb.SetRequest{Key: a.Key})
	case pb.Action_DELETE:
		report(pb.KV_Delete_FullMethodName, &pb.DeleteRequest{Key: a.Key})
	case pb.Action_INCREMENT:
		report(pb.KV_Increment_FullMethodName, &pb.IncrementRequest{Key: a.Key})
	case pb.Action_EXPIRE:
		report(pb.KV_Expire_FullMethodName, &pb.ExpireRequest{Key: a.Key})
	}
}
