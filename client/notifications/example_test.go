package notifications_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/notifications"
)

func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	notify := c.Notifications()

	// Create the template once, when the service is deployed.
	_, err = notify.PutTemplate(ctx, "parcel-shipped", notifications.TemplateConfig{
		Category: "orders",
		Channels: []notifications.Channel{notifications.InApp},
		Content:  []notifications.Content{{Title: "Order {{.order}} is on its way", Body: "It arrives on {{.day}}."}},
	})
	if err != nil {
		log.Print(err)
		return
	}

	// With an idempotency key, the user gets one message even if this code runs twice.
	_, err = notify.Send(ctx, "parcel-shipped", []string{"nora"}, &notifications.SendOptions{
		Variables: map[string]any{"order": 1042, "day": "Monday"},
		Key:       "parcel-shipped-1042",
	})
	if err != nil {
		log.Print(err)
		return
	}

	for entry, err := range notify.ListLog(ctx, "nora") {
		if err != nil {
			log.Print(err)
			return
		}
		fmt.Println(entry.Template, entry.Deliveries[0].Channel)
	}
	// Prints: parcel-shipped in_app
}

func ExampleService_CancelJob() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	notify := c.Notifications()

	_, err = notify.PutTemplate(ctx, "cart-reminder", notifications.TemplateConfig{
		Channels: []notifications.Channel{notifications.InApp},
		Content:  []notifications.Content{{Body: "Your cart is waiting."}},
	})
	if err != nil {
		log.Print(err)
		return
	}

	sent, err := notify.Send(ctx, "cart-reminder", []string{"nils"}, &notifications.SendOptions{At: time.Now().Add(24 * time.Hour)})
	if err != nil {
		log.Print(err)
		return
	}

	// The user has placed the order, so the reminder is no longer needed.
	job, err := notify.CancelJob(ctx, sent.JobID)
	if err != nil {
		log.Print(err)
		return
	}
	fmt.Println(job.State)
	// Prints: cancelled
}

func ExampleService_PutPreferences() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	// At most three offers a day, and none by SMS.
	err = c.Notifications().PutPreferences(ctx, "nadia",
		notifications.Preference{Category: "offers", Channel: notifications.Any, FrequencyCap: 3},
		notifications.Preference{Category: "offers", Channel: notifications.SMS, Enabled: new(false)},
	)
	if err != nil {
		log.Print(err)
		return
	}

	for p, err := range c.Notifications().ListPreferences(ctx, "nadia") {
		if err != nil {
			log.Print(err)
			return
		}
		fmt.Println(p.Category, p.Channel, *p.Enabled, p.FrequencyCap)
	}
	// Prints:
	// offers * true 3
	// offers sms false 0
}
