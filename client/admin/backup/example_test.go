package backup_test

import (
	"context"
	"fmt"
	"log"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/admin/backup"
)

func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	result, err := backup.Create(ctx, c.Conn(), "backups", backup.Options{})
	if err != nil {
		log.Print(err)
		return
	}
	fmt.Printf("%+v\n", result)
}
