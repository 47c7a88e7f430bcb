package sessions_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
)

// Create a session, validate its token, and end it. After Logout has returned, no node accepts the token.
func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	login, err := c.Sessions().Create(ctx, "alice@sessions", nil)
	if err != nil {
		log.Fatal(err)
	}
	v, err := c.Sessions().Validate(ctx, login.Token, nil)
	fmt.Println(v.Valid, v.Session.UserID, err)

	if _, err := c.Sessions().Logout(ctx, login.Token, nil); err != nil {
		log.Fatal(err)
	}
	v, err = c.Sessions().Validate(ctx, login.Token, nil)
	fmt.Println(v.Valid, v.Reason, v.Session.Ended, err)
	// Prints:
	// true alice@sessions <nil>
	// false ended logged_out <nil>
}

// With MaxStale, only the first validation of a token needs a round trip.
func ExampleService_Validate_maxStale() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	login, err := c.Sessions().Create(ctx, "bob@sessions", nil)
	if err != nil {
		log.Fatal(err)
	}

	for range 3 {
		v, err := c.Sessions().Validate(ctx, login.Token, &sessions.ValidateOptions{MaxStale: 500 * time.Millisecond})
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(v.Valid, v.Age <= 500*time.Millisecond)
	}
	// Prints:
	// true true
	// true true
	// true true
}

// A mobile app stores the refresh token, and exchanges it for new tokens when the access token has expired.
func ExampleService_Refresh() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	login, err := c.Sessions().Create(ctx, "carol@sessions", &sessions.CreateOptions{Type: sessions.Mobile, RememberMe: true})
	if err != nil {
		log.Fatal(err)
	}
	next, err := c.Sessions().Refresh(ctx, login.RefreshToken, nil)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("new tokens:", next.Token != login.Token, next.RefreshToken != login.RefreshToken)

	_, err = c.Sessions().Refresh(ctx, next.Token, nil) // an access token cannot be exchanged
	fmt.Println("rejected:", errors.Is(err, client.ErrToken))
	// Prints:
	// new tokens: true true
	// rejected: true
}

// End all other sessions of a user, for example after a change of the password.
func ExampleService_RevokeUser() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	var here sessions.Tokens
	for range 3 {
		if here, err = c.Sessions().Create(ctx, "dave@sessions", nil); err != nil {
			log.Fatal(err)
		}
	}

	n, err := c.Sessions().RevokeUser(ctx, "dave@sessions", &sessions.RevokeUserOptions{Except: here.SessionID})
	if err != nil {
		log.Fatal(err)
	}

	left, err := client.Collect(c.Sessions().List(ctx, "dave@sessions"))
	if err != nil {
		log.Fatal(err)
	}

	fmt.Println(n, "ended,", len(left), "left")
	// Prints: 2 ended, 1 left
}

// Concurrent changes of different attributes do not overwrite each other. With IfVersion, a change only succeeds if
// nothing has changed since you read the attributes.
func ExampleService_UpdateAttributes() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	login, err := c.Sessions().Create(ctx, "erin@sessions", &sessions.CreateOptions{Attributes: map[string]any{"cart": 1.0}})
	if err != nil {
		log.Fatal(err)
	}
	now, err := c.Sessions().UpdateAttributes(ctx, login.SessionID, map[string]any{"theme": "dark"}, nil)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(now.Values)

	_, err = c.Sessions().UpdateAttributes(ctx, login.SessionID, map[string]any{"cart": 2.0}, &sessions.UpdateAttributesOptions{
		IfVersion: new(now.Version - 1),
	})
	fmt.Println("conflict:", errors.Is(err, client.ErrConflict))
	// Prints:
	// map[cart:1 theme:dark]
	// conflict: true
}

// Read the policy of a session type, change it and put it back. It applies to sessions that are created afterwards.
func ExampleService_ConfigurePolicy() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	policy, err := c.Sessions().GetPolicy(ctx, sessions.API)
	if err != nil {
		log.Fatal(err)
	}

	policy.IdleTimeout = 15 * time.Minute
	_, err = c.Sessions().ConfigurePolicy(ctx, sessions.API, policy.PolicyConfig, &sessions.ConfigurePolicyOptions{IfRevision: &policy.Revision})
	if err != nil {
		log.Fatal(err)
	}

	login, err := c.Sessions().Create(ctx, "frank@sessions", &sessions.CreateOptions{Type: sessions.API})
	if err != nil {
		log.Fatal(err)
	}

	session, err := c.Sessions().Get(ctx, login.SessionID)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(session.IdleTimeout)
	// Prints: 15m0s
}
