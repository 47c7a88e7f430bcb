package activity_test

import (
	"context"
	"fmt"
	"log"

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

	shop := c.Activity("shop")
	project, err := shop.Put(ctx, nil)
	if err != nil {
		log.Print(err)
		return
	}
	fmt.Println("give Segment's client the write key", project.WriteKey)

	resp, err := shop.Query(ctx, &activity.Query{Kind: activity.Funnel, Steps: []*activity.Step{
		{Event: "Signed Up"},
		{Event: "Order Completed", Filters: []*activity.Filter{activity.Where("properties.total", "gt", "20")}},
	}})
	if err != nil {
		log.Print(err)
		return
	}
	fmt.Println("people at each step:", resp.Funnel[0].People)
}
