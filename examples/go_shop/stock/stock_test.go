package stock_test

import (
	"testing"
	"time"

	"example.com/shop/internal/store"
	"example.com/shop/internal/valkeytest"
	"example.com/shop/stock"
	"github.com/redis/go-redis/v9"
)

func connect(t *testing.T) *redis.ClusterClient {
	t.Helper()
	valkeytest.Reset(t)
	client, err := store.Connect(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return client
}

func takeTea(t *testing.T, client *redis.ClusterClient, want int64) {
	t.Helper()
	if left, err := stock.TakeOne(t.Context(), client, "tea"); err != nil || left != want {
		t.Fatalf("TakeOne(tea) = %d, %v; want %d", left, err, want)
	}
}

func TestEveryTestBeginsWithTheSeedData(t *testing.T) {
	for _, name := range []string{"first", "second"} {
		t.Run(name, func(t *testing.T) {
			takeTea(t, connect(t), 9)
		})
	}
}

func TestTheStockSurvivesAFailover(t *testing.T) {
	client := connect(t)
	takeTea(t, client, 9)

	valkeytest.Fault(t, "kill", "--key", "stock:tea", "--promote")

	// Commands fail until the client has found the new primary. Only a read is safe to repeat.
	deadline := time.Now().Add(30 * time.Second)
	for {
		_, err := stock.Count(t.Context(), client, "tea")
		if err == nil {
			break
		}
		if time.Now().After(deadline) {
			t.Fatal(err)
		}
		time.Sleep(100 * time.Millisecond)
	}
	takeTea(t, client, 8)
}
