package orders_test

import (
	"slices"
	"testing"

	"example.com/shop/internal/store"
	"example.com/shop/internal/valkeytest"
	"example.com/shop/orders"
	"example.com/shop/stock"
)

// This package has its own cluster, so it can take tea while the tests of package stock count theirs.
func TestAnOrderLeavesTheStock(t *testing.T) {
	valkeytest.Reset(t)
	ctx := t.Context()
	client, err := store.Connect(ctx)
	if err != nil {
		t.Fatal(err)
	}

	if err := orders.Place(ctx, client, "customer1", "tea"); err != nil {
		t.Fatal(err)
	}

	if products, err := orders.List(ctx, client, "customer1"); err != nil || !slices.Equal(products, []string{"tea"}) {
		t.Errorf("List(customer1) = %q, %v; want [tea]", products, err)
	}
	if left, err := stock.Count(ctx, client, "tea"); err != nil || left != 9 {
		t.Errorf("Count(tea) = %d, %v; want 9", left, err)
	}
}
