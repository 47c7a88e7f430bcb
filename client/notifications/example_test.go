package notifications_test

import (
	"context"
	"fmt"
	"log"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/notifications"
)

func ExampleNotifications() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	notify := c.Notifications()

	// Create the template once, when the service is deployed.
	_, err = notify.PutTemplate(ctx, &notifications.Template{
		TemplateId: "shipped", Category: "orders", Channels: []string{notifications.InApp, notifications.Email},
		Content: []*notifications.Content{{Language: "en", Title: "Order {{.order}} is on its way", Body: "It arrives on {{.day}}."}},
	})
	if err != nil {
		log.Print(err)
		return
	}

	// With an idempotency key, Ann gets one message even if this code runs twice.
	message := notifications.Message{Template: "shipped", Variables: map[string]any{"order": 1042, "day": "Monday"}, Key: "shipped-1042"}
	job, err := notify.Send(ctx, message, "ann")
	if err != nil {
		log.Print(err)
		return
	}
	fmt.Println("job:", job.JobId)
}
