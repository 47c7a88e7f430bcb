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
func ExampleSessions() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	login, err := c.Sessions().Create(ctx, sessions.Login{UserID: "alice"})
	if err != nil {
		log.Fatal(err)
	}
	v, err := c.Sessions().Validate(ctx, login.Token)
	fmt.Println(v.Valid, v.Session.UserID, err)

	if _, err := c.Sessions().Logout(ctx, login.Token); err != nil {
		log.Fatal(err)
	}
	v, err = c.Sessions().Validate(ctx, login.Token)
	fmt.Println(v.Valid, v.Reason, v.Session.Ended, err)
	// Prints:
	// true alice <nil>
	// false ended logged_out <nil>
}

// With MaxStale, only the first validation of a token needs a round trip.
func ExampleMaxStale() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	login, err := c.Sessions().Create(ctx, sessions.Login{UserID: "bob"})
	if err != nil {
		log.Fatal(err)
	}

	for range 3 {
		v, err := c.Sessions().Validate(ctx, login.Token, sessions.MaxStale(500*time.Millisecond))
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
func ExampleSessions_Refresh() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	login, err := c.Sessions().Create(ctx, sessions.Login{UserID: "carol", Type: sessions.Mobile, RememberMe: true})
	if err != nil {
		log.Fatal(err)
	}
	next, err := c.Sessions().Refresh(ctx, login.RefreshToken)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("new tokens:", next.Token != login.Token, next.RefreshToken != login.RefreshToken)

	_, err = c.Sessions().Refresh(ctx, next.Token) // an access token cannot be exchanged
	fmt.Println("rejected:", errors.Is(err, client.ErrToken))
	// Prints:
	// new tokens: true true
	// rejected: true
}

// End all other sessions of a user, for example after a change of the password.
func ExampleSessions_RevokeUser() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	var here sessions.Tokens
	for range 3 {
		if here, err = c.Sessions().Create(ctx, sessions.Login{UserID: "dave"}); err != nil {
			log.Fatal(err)
		}
	}

	n, err := c.Sessions().RevokeUser(ctx, "dave", sessions.Except(here.SessionID))
	if err != nil {
		log.Fatal(err)
	}

	left, err := c.Sessions().List(ctx, "dave")
	if err != nil {
		log.Fatal(err)
	}

	fmt.Println(n, "ended,", len(left), "left")
	// Prints: 2 ended, 1 left
}

// Concurrent changes of different attributes do not overwrite each other. With IfVersion, a change only succeeds if
// nothing has changed since you read the attributes.
func ExampleSessions_SetAttributes() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	login, err := c.Sessions().Create(ctx, sessions.Login{UserID: "erin", Attributes: map[string]any{"cart": 1.0}})
	if err != nil {
		log.Fatal(err)
	}
	now, err := c.Sessions().SetAttributes(ctx, login.SessionID, sessions.AttributeChange{Set: map[string]any{"theme": "dark"}})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(now.Values)

	_, err = c.Sessions().SetAttributes(ctx, login.SessionID, sessions.AttributeChange{
		Set: map[string]any{"cart": 2.0}, IfVersion: new(now.Version - 1),
	})
	fmt.Println("conflict:", errors.Is(err, client.ErrConflict))
	// Prints:
	// map[cart:1 theme:dark]
	// conflict: true
}
