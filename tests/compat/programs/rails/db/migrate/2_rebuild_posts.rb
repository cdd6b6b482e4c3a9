# Renaming or removing a column copies the table through a temporary one.
class RebuildPosts < ActiveRecord::Migration[6.1]
  def change
    rename_column :posts, :name, :title
    remove_column :posts, :draft, :string
    add_column :posts, :comments_count, :integer, default: 0, null: false
  end
end
