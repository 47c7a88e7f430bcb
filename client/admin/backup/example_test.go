package backup_test

import (
	"context"
	"fmt"
	"log"
	"os"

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

	dir, err := os.MkdirTemp("", "backups")
	if err != nil {
		log.Fatal(err)
	}
	defer os.RemoveAll(dir)

	result, err := backup.Create(ctx, c.Conn(), dir, &backup.CreateOptions{Rate: 32 << 20})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("has an id:", result.ID != "")
	// Prints: has an id: true
}
