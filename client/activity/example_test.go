package activity_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/activity"
)

func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	// Create the project once, when the service is deployed.
	_, err = c.Activity().ConfigureProject(ctx, "bookshop", activity.ProjectConfig{}, nil)
	if err != nil {
		log.Print(err)
		return
	}

	shop := c.Activity().Project("bookshop")
	earlier := time.Now().Add(-time.Hour)
	err = shop.Track(ctx,
		activity.Action{UserID: "ann", Event: "Signed Up", At: earlier},
		activity.Action{UserID: "bob", Event: "Signed Up", At: earlier},
		activity.Action{UserID: "ann", Event: "Order Completed", Properties: map[string]any{"total": 35}},
		activity.Action{UserID: "bob", Event: "Order Completed", Properties: map[string]any{"total": 9}},
	)
	if err != nil {
		log.Print(err)
		return
	}

	isLarge := activity.Filter{Field: "properties.total", Op: activity.GreaterThan, Value: "20"}
	result, err := shop.Query(ctx, activity.Query{
		Kind:  activity.Funnel,
		Steps: []activity.Step{{Event: "Signed Up"}, {Event: "Order Completed", Filters: []activity.Filter{isLarge}}},
	})
	if err != nil {
		log.Print(err)
		return
	}
	fmt.Println("people at each step:", result.Funnel[0].People)
	// Prints: people at each step: [2 1]
}

func ExampleProject_GetPerson() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	// This project keeps events for 90 days, and never stores e-mail addresses.
	config := activity.ProjectConfig{Retention: new(90 * 24 * time.Hour), DropProperties: []string{"email"}}
	_, err = c.Activity().ConfigureProject(ctx, "forum", config, nil)
	if err != nil {
		log.Print(err)
		return
	}

	forum := c.Activity().Project("forum")
	properties := map[string]any{"plan": "pro", "email": "ann@example.com"}
	err = forum.Track(ctx, activity.Action{UserID: "ann", Event: "Subscribed", Properties: properties})
	if err != nil {
		log.Print(err)
		return
	}

	person, err := forum.GetPerson(ctx, "ann", &activity.GetPersonOptions{IDKind: activity.UserID})
	if err != nil {
		log.Print(err)
		return
	}
	for _, event := range person.Events {
		fmt.Printf("%s %s\n", event.Name, event.Properties)
	}
	// Prints: Subscribed {"plan":"pro"}
}
