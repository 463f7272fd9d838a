// Package orders records what customers buy.
package orders

import (
	"context"

	"example.com/shop/stock"
	"github.com/redis/go-redis/v9"
)

// Place takes a product from the stock, and adds it to a customer's orders.
func Place(ctx context.Context, client redis.Cmdable, customer, product string) error {
	if _, err := stock.TakeOne(ctx, client, product); err != nil {
		return err
	}
	return client.RPush(ctx, "orders:"+customer, product).Err()
}

// List returns the products that a customer has ordered, oldest first.
func List(ctx context.Context, client redis.Cmdable, customer string) ([]string, error) {
	return client.LRange(ctx, "orders:"+customer, 0, -1).Result()
}
