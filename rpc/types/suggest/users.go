package suggest

import (
	"cmp"
	"context"
	"encoding/hex"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	machine "github.com/holdfastdb/holdfast/fsm/types/suggest"
	state "github.com/holdfastdb/holdfast/fsm/types/suggest/suggeststate"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/ticket"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/index"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/normal"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/rank"
)

// checkStoredUser validates the id of a user who is read or deleted. It accepts more than check.UserID, for ids that predate that rule.
func checkStoredUser(user string) error {
	const maxBytes = 256
	return check.Name("user", user, maxBytes)
}

func userRef(x index.Index, user string) *state.Ref {
	hash := x.Hash(index.ForUser, user)
	return &state.Ref{Partition: x.Partition(hash.Partition()), Hash: hash[:]}
}

func (s *service) putUser(ctx context.Context, x index.Index, req *pb.SuggestUser) (*pb.SuggestUser, error) {
	const maxCategories = 32
	c := check.Fields{Err: check.UserID("user", req.User)}
	c.AtMost("categories", len(req.Categories), maxCategories, "entries")
	for _, category := range req.Categories {
		c.Add(check.Name("a category", category, maxCategoryBytes))
	}
	if len(req.Recent) > 0 {
		c.Failf("recent cannot be set: report events, or delete the user")
	}
	if c.Err != nil {
		return nil, c.Err
	}

	done, err := s.reserve(ctx, x, int64(expansionFactor*proto.Size(req)))
	if err != nil {
		return nil, err
	}
	defer done()

	ref := userRef(x, req.User)
	defer s.users.invalidate(index.Hash(ref.Hash))
	command := &state.PutUser{Partition: ref.Partition, Hash: ref.Hash, Categories: req.Categories}
	_, err = index.DoOnce[state.Empty](ctx, s.env.Node, serve.CallerOf(ctx, s.env.Node), 0, machine.OpPutUser, command)
	return req, err
}

func (s *service) getUser(ctx context.Context, x index.Index, req *pb.SuggestUserRequest) (*pb.SuggestUser, error) {
	if err := checkStoredUser(req.User); err != nil {
		return nil, err
	}

	row, err := index.Do[state.User](ctx, s.env.Node, machine.OpUser, userRef(x, req.User))
	resp, rules := &pb.SuggestUser{Index: req.Index, User: req.User, Categories: row.GetCategories()}, s.rulesOf(x)
	for _, search := range row.GetRecent() {
		if !rules.IsBanned(search.Text, normal.Form(search.Text)) {
			resp.Recent = append(resp.Recent, search.Text)
		}
	}
	return resp, err
}

func (s *service) deleteUser(ctx context.Context, x index.Index, req *pb.SuggestUserRequest) (*pb.SuggestDone, error) {
	if err := checkStoredUser(req.User); err != nil {
		return nil, err
	}
	return &pb.SuggestDone{}, s.eraseUser(ctx, serve.User{ID: req.User, Container: x.Name()})
}

func (s *service) userData() *serve.UserData {
	return &serve.UserData{Containers: s.indexes.Names, Kinds: []serve.UserRecords{{Kind: "personalization", Export: s.exportUser}}, Erase: s.eraseUser}
}

// exportUser returns a user's row. Unlike getUser, it includes the searches that are banned.
func (s *service) exportUser(ctx context.Context, u serve.User, _ string) ([]proto.Message, string, error) {
	x, exists := s.indexes.Cached(u.Container)
	if !exists {
		return nil, "", nil
	}

	row, err := index.Do[state.User](ctx, s.env.Node, machine.OpUser, userRef(x, u.ID))
	if err != nil {
		return nil, "", err
	}
	if row.SizeVT() == 0 {
		return nil, "", nil
	}

	record := &pb.SuggestUser{Index: u.Container, User: u.ID, Categories: row.Categories}
	for _, search := range row.Recent {
		record.Recent = append(record.Recent, search.Text)
	}
	return []proto.Message{record}, "", nil
}

func (s *service) eraseUser(ctx context.Context, u serve.User) error {
	x, err := s.indexes.Find(ctx, u.Container)
	if err != nil {
		return err
	}

	ref := userRef(x, u.ID)
	defer s.users.invalidate(index.Hash(ref.Hash))
	_, err = index.DoOnce[state.Empty](ctx, s.env.Node, serve.CallerOf(ctx, s.env.Node), 0, machine.OpDeleteUser, ref)
	return err
}

// userCache caches users' personalization data, and is cleared every second. Its zero value is empty. It is safe for concurrent use.
type userCache struct {
	mu     sync.Mutex
	since  time.Time
	size   int // bytes
	byHash map[index.Hash]*cachedUser
}

type cachedUser struct {
	once sync.Once
	rank.User
}

func (c *userCache) entryFor(hash index.Hash) *cachedUser {
	const lifetime, maxSize, entryCost = time.Second, 16 << 20, 200
	c.mu.Lock()
	defer c.mu.Unlock()

	if time.Since(c.since) >= lifetime || c.size > maxSize {
		c.since = time.Now()
		c.size = 0
		c.byHash = make(map[index.Hash]*cachedUser)
	}

	if c.byHash[hash] == nil {
		c.byHash[hash], c.size = &cachedUser{}, c.size+entryCost
	}
	return c.byHash[hash]
}

func (c *userCache) grow(bytes int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.size += bytes
}

func (c *userCache) invalidate(hash index.Hash) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.byHash, hash)
}

// userOf returns a user's personalization data. If the read fails or times out, it returns empty data, as for an unknown user.
func (s *service) userOf(ctx context.Context, x index.Index, user string) rank.User {
	const readTimeout, memoryFactor = 100 * time.Millisecond, 12
	ref := userRef(x, user)
	cached := s.users.entryFor(index.Hash(ref.Hash))
	cached.once.Do(func() {
		// Other requests share the result, so canceling this request must not cancel the read.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), readTimeout)
		defer cancel()

		row, _ := index.Do[state.User](ctx, s.env.Node, machine.OpUser, ref)
		var recent []string
		for _, search := range row.GetRecent() {
			recent = append(recent, search.Text)
		}

		cached.User = rank.NewUser(row.GetCategories(), recent)
		s.users.grow(memoryFactor * row.SizeVT())
	})

	return cached.User
}

var keySettings = ticket.Settings("suggest ticket key")

const ticketAction = "user"

func (s *service) createTicket(ctx context.Context, x index.Index, req *pb.SuggestTicketRequest) (*pb.SuggestTicket, error) {
	const maxTTL = 24 * 3600 // seconds
	c := check.Fields{Err: check.UserID("user", req.User)}
	ttl := cmp.Or(time.Duration(c.Millis("ttl", req.Ttl, 1, maxTTL))*time.Millisecond, time.Hour)
	if c.Err != nil {
		return nil, c.Err
	}

	expires := serve.Now(s.env.Node).Add(ttl).Truncate(time.Second)
	text, err := s.tickets.Issue(ctx, ticket.Ticket{
		Area: Area, Action: ticketAction, Name: req.Index, Details: []string{req.User, string(x.Id)}, Expires: expires, ReadOnly: req.ReadOnly,
	})
	return &pb.SuggestTicket{Ticket: text, ExpiresAt: timestamppb.New(expires), ReadOnly: req.ReadOnly}, err
}

// redeem implements serve.Service.Redeem.
func (s *service) redeem(ctx context.Context, text string) (*access.Principal, error) {
	if err := s.tickets.AwaitKey(ctx); err != nil {
		return nil, err
	}

	t, err := s.tickets.Verify(Area, ticketAction, text)
	if err != nil {
		return nil, serve.Errorf(serve.Unauthenticated, "%v: get a new one from the service that has issued it", err)
	}

	x, err := s.indexes.Find(ctx, t.Name)
	if err != nil {
		return nil, err
	}
	if string(x.Id) != t.Details[1] {
		return nil, serve.Errorf(serve.Unauthenticated, "the ticket is for an index that was deleted")
	}

	// The principal's name appears in the audit log, so it must not be the user's id.
	hash := x.Hash(index.ForUser, t.Details[0])
	return &access.Principal{Name: "ticket:" + hex.EncodeToString(hash[:8]), Grants: t.Grants(), Details: t.Details, Public: true}, nil
}

// ticketUser returns the user of the client's ticket, or "".
func ticketUser(ctx context.Context) string {
	if p := access.From(ctx); p != nil && len(p.Details) > 0 {
		return p.Details[0]
	}
	return ""
}

// userFor returns the user that a request acts for. That is given, the user in the request, or else the user of the client's ticket.
// The result is empty if there is neither.
func userFor(ctx context.Context, given string) (string, error) {
	holder := ticketUser(ctx)
	switch {
	case given == "":
		return holder, nil
	case holder != "" && given != holder:
		return "", serve.Errorf(serve.PermissionDenied, "the ticket is for another user")
	}
	return given, check.UserID("user", given)
}
