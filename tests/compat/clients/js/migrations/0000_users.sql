CREATE TABLE `users` (
	`id` integer PRIMARY KEY AUTOINCREMENT NOT NULL,
	`name` text NOT NULL,
	`seen` integer
);
--> statement-breakpoint
CREATE INDEX `users_by_name` ON `users` (`name`);
