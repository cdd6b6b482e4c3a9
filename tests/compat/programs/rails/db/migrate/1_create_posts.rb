class CreatePosts < ActiveRecord::Migration[6.1]
  def change
    create_table :posts do |t|
      t.string :name, index: { unique: true }
      t.string :draft
      t.timestamps
    end
    create_table :comments do |t|
      t.references :post, null: false, foreign_key: true
      t.text :body
    end
  end
end
